"""The text to train on: the Python source of torch and its dependencies, which is there without a network."""

import importlib.util
import random
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

TOKENIZER = "openai-community/gpt2"
TRAIN, HELD_OUT = "train.bin", "held-out.bin"  # of uint16
LIBRARIES = ("torch", "sympy", "networkx", "numpy")
FILES = 2000  # They have about eight million tokens.
FILE_CHARACTERS = 30_000  # A few generated files would otherwise be much of the text.

Tokenize = Callable[[list[str]], Sequence[Sequence[int]]]


def gpt2_tokens(name: str) -> Tokenize:
    """name: a tokenizer.json, or a model on Hugging Face."""
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file(name) if Path(name).is_file() else Tokenizer.from_pretrained(name)
    return lambda texts: [each.ids for each in tokenizer.encode_batch_fast([f"{text}<|endoftext|>" for text in texts])]


def byte_tokens(texts: list[str]) -> list[list[int]]:
    return [list(text.encode()) for text in texts]


def exists(folder: Path) -> bool:
    return (folder / TRAIN).exists()


def make(folder: Path, tokenize: Tokenize, files: int = FILES) -> None:
    """Writes the tokens of so many files, of which every twentieth is held out."""
    specs = filter(None, map(importlib.util.find_spec, LIBRARIES))
    paths = [path for spec in specs for path in sorted(Path(str(spec.origin)).parent.rglob("*.py"))]
    random.Random(0).shuffle(paths)
    with ThreadPoolExecutor() as pool:
        texts = list(pool.map(_text_of, paths[:files]))
    tokens = [np.array(each, np.uint16) for each in tokenize(texts)]
    folder.mkdir(parents=True, exist_ok=True)
    np.concatenate(tokens[: files // 20]).tofile(folder / HELD_OUT)
    np.concatenate(tokens[files // 20 :]).tofile(folder / "unfinished")
    (folder / "unfinished").replace(folder / TRAIN)


def rows_of(file: Path, length: int) -> np.ndarray:
    """The file's tokens in rows of that length, shuffled alike in every process."""
    tokens = np.fromfile(file, np.uint16)
    rows = tokens[: len(tokens) // length * length].reshape(-1, length)
    return rows[np.random.default_rng(0).permutation(len(rows))].astype(np.int64)


def _text_of(path: Path) -> str:
    """With tabs, since GPT-2 takes a token for each space of an indentation."""
    return path.read_text("utf-8", "ignore").replace("    ", "\t")[:FILE_CHARACTERS]
