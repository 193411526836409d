"""The data of the training suite: WordNet's glosses, Fashion-MNIST and Python's documentation, from Debian's packages.

Training examples are sorted by topic or class, so that consecutive shares are non-IID.
"""

import gzip
import re
from collections import Counter
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from gpt.text import read

SHARE = Path("/usr/share")
WORDS, RATED = 8192, 4000
MINILM, DISTILGPT2 = "sentence-transformers/all-MiniLM-L6-v2", "distilbert/distilgpt2"


class Examples(NamedTuple):
    x: torch.Tensor
    y: torch.Tensor


class Data(NamedTuple):
    train: Examples
    test: Examples


@cache
def words(vocabulary: int = WORDS) -> Data:
    """Next-word prediction on the glosses. Token 0 stands for all rare words, and the last token is unused."""
    text = re.findall(r"\w+|[^\w ]", "\n".join(gloss for _, gloss in _glosses("noun", "verb", "adj", "adv")).lower())
    tokens = {word: i + 1 for i, (word, _) in enumerate(Counter(text).most_common(vocabulary - 2))}
    return _hold_out(_windows(torch.tensor([tokens.get(word, 0) for word in text]), 32), 768)


@cache
def topics() -> Data:
    """Glosses of nouns in MiniLM's tokens, labelled with their 26 lexicographer files."""
    from transformers import AutoTokenizer

    files, glosses = zip(*_glosses("noun")[::8], strict=True)
    tokens = AutoTokenizer.from_pretrained(MINILM)(list(glosses), max_length=12, truncation=True, padding=True)
    return _hold_out(Examples(torch.tensor(tokens["input_ids"]), torch.tensor(files) - min(files)), 640)


@cache
def verbs() -> Data:
    """Next-token prediction on the glosses of verbs, in GPT-2's tokens."""
    from transformers import AutoTokenizer

    lines = AutoTokenizer.from_pretrained(DISTILGPT2)([gloss + "\n" for _, gloss in _glosses("verb")])["input_ids"]
    return _hold_out(_windows(torch.tensor([token for line in lines for token in line]), 32), 48)


@cache
def documentation() -> Data:
    """Next-byte prediction on the text of the language model example."""
    text = read()
    train, test = (_windows(torch.from_numpy(part.astype(np.int64)), 64) for part in (text.train, text.held_out))
    return Data(train, _hold_out(test, 768).test)


@cache
def clothes() -> Data:
    def read_part(part: str) -> Examples:
        labels, order = _idx(f"{part}-labels-idx1", 8).long().sort(stable=True)
        return Examples(_idx(f"{part}-images-idx3", 16).view(-1, 1, 28, 28)[order].div(128).sub_(0.5), labels)

    return Data(read_part("train"), read_part("t10k"))


@cache
def noisy_clothes() -> Data:
    """For a diffusion model: images of 14 x 14 mixed with noise by an angle, which is their last element. The labels
    are the noise."""
    generator = torch.Generator().manual_seed(0)

    def with_noise(images: torch.Tensor) -> Examples:
        clean = _shrunk(images)
        noise = torch.randn(clean.shape, generator=generator)
        angle = torch.empty(len(clean), 1).uniform_(0.1, 1.5, generator=generator)
        return Examples(torch.cat([angle.cos() * clean + angle.sin() * noise, angle], 1), noise)

    return Data(with_noise(clothes().train.x), with_noise(clothes().test.x[::2]))


@cache
def small_clothes() -> Data:
    """For an autoencoder: images of 14 x 14, which are their own labels."""
    return Data(*(Examples(small, small) for small in (_shrunk(part.x) for part in clothes())))


@cache
def sines() -> Data:
    """A synthetic regression without label noise, as in distillation or the surrogate of a simulation."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(60_000, 16, generator=generator)
    return _hold_out(Examples(x, (x @ torch.randn(16, 16, generator=generator) / 4).sin()), 10_000)


@cache
def moves() -> Data:
    """Random points in eight dimensions, and random actions."""
    return _hold_out(Examples(*torch.rand(2, 60_000, 8, generator=torch.Generator().manual_seed(0)) - 0.5), 4096)


@cache
def ratings() -> Data:
    """Synthetic ratings of 4,000 users and items, whose popularity follows Zipf's law. x: the user and the item."""
    generator = torch.Generator().manual_seed(0)
    tastes, traits = torch.randn(2, RATED, 4, generator=generator) / 4**0.25
    x = torch.multinomial(1 / torch.arange(10.0, RATED + 10), 800_000, True, generator=generator).view(-1, 2)
    y = (tastes[x[:, 0]] * traits[x[:, 1]]).sum(1) + 0.3 * torch.randn(len(x), generator=generator)
    return _hold_out(Examples(x, y), 20_000)


def _shrunk(images: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.avg_pool2d(images, 2).flatten(1).sub_(0.07).div_(0.65)


def _idx(name: str, header: int) -> torch.Tensor:
    packed = _installed("dataset-fashion-mnist", f"datasets/fashion-mnist/{name}-ubyte.gz")
    return torch.tensor(np.frombuffer(gzip.decompress(packed), np.uint8, offset=header))


def _glosses(*parts: str) -> list[tuple[int, str]]:
    """Each gloss with the number of its lexicographer file."""
    lines = (line for part in parts for line in _installed("wordnet-base", f"wordnet/data.{part}").decode().split("\n"))
    return [(int(line.split()[1]), line.split("|")[1].strip()) for line in lines if "|" in line]


def _installed(package: str, name: str) -> bytes:
    if not (SHARE / name).exists():
        raise FileNotFoundError(f"{SHARE / name} is missing (Debian: apt-get install {package})")
    return (SHARE / name).read_bytes()


def _windows(tokens: torch.Tensor, context: int) -> Examples:
    rows = tokens.unfold(0, context + 1, context)
    return Examples(rows[:, :-1], rows[:, 1:])


def _hold_out(examples: Examples, count: int) -> Data:
    order = torch.randperm(len(examples.x), generator=torch.Generator().manual_seed(0))
    return Data(
        *(Examples(examples.x[rows], examples.y[rows]) for rows in (order[count:].sort().values, order[:count]))
    )
