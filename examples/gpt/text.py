"""The text to learn, with bytes as tokens, so that embeddings do not dominate the traffic."""

import hashlib
import sysconfig
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

DOCUMENTATION = "usr/share/doc/python3*/html/_sources"  # of Debian's package python3-doc
SUFFIXES = (".txt", ".md", ".rst", ".py")
LEAST = 10_000  # bytes


@dataclass(frozen=True)
class Text:
    """The two parts are arrays of bytes. digest: tells whether two runs had the same text."""

    name: str
    train: np.ndarray
    held_out: np.ndarray
    digest: str


def read(path: Path | None = None) -> Text:
    """Reads a file, or the text files below a folder; by default Python's documentation, or else its library.

    Every tenth file is held out; where that leaves too little for either part, the last tenth of the text.
    Raises ValueError if there is too little text.
    """
    name, files = (str(path), _files(path)) if path else _at_hand()
    contents = [file.read_bytes() for file in files]
    whole = b"".join(contents)
    if len(whole) < LEAST:
        wanted = f"at least {LEAST} bytes of text in a file, or in a folder's files that end in {', '.join(SUFFIXES)}"
        raise ValueError(f"{name}: wanted {wanted}; got {len(whole)}")
    train, held_out = b"".join(content for i, content in enumerate(contents) if i % 10), b"".join(contents[::10])
    if not len(whole) / 50 < len(held_out) < len(whole) / 3:
        train, held_out = whole[: -len(whole) // 10], whole[-len(whole) // 10 :]
    parts = (np.frombuffer(part, np.uint8) for part in (train, held_out))
    return Text(name, *parts, digest=hashlib.sha256(whole).hexdigest()[:16])


def windows(text: np.ndarray, starts: np.ndarray, context: int) -> torch.Tensor:
    """A row of context + 1 tokens for each start."""
    return torch.from_numpy(text[starts[:, None] + np.arange(context + 1)].astype(np.int64))


def _files(path: Path) -> list[Path]:
    if path.is_file():
        return [path]
    return sorted(file for file in path.rglob("*") if file.suffix.lower() in SUFFIXES and file.is_file())


def _at_hand() -> tuple[str, list[Path]]:
    for folder in sorted(Path("/").glob(DOCUMENTATION), reverse=True):
        return "Python's documentation", _files(folder)
    return "Python's library", sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
