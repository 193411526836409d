"""Built-in map functions. They run in the C++ core, where only the memory lookup of each word limits their speed."""

from collections.abc import Iterable, Iterator


class Words:
    """Maps text to (word, 1) for each word: with ``reduce="sum"``, this gives a word count.

    Words are separated by whitespace, as in ``bytes.split()``. With `text()` in UTF-8, lines are not decoded: words are
    the bytes of the file, with surrogates for invalid UTF-8 (PEP 383).
    """

    def __call__(self, line: str) -> Iterator[tuple[str, int]]:
        return self.pairs(line.encode("utf-8", "surrogateescape").split())

    def pairs(self, words: Iterable[bytes]) -> Iterator[tuple[str, int]]:
        """Yields (word, 1) for each word in UTF-8."""
        for word in words:
            yield word.decode("utf-8", "surrogateescape"), 1


class Positions:
    """Maps text to (word, position of its line) for each word: with ``reduce="set"``, this gives an inverted index.

    A position is the number of bytes before the line, in its file and in all files before it. Requires `text()` in
    UTF-8.
    """


__all__ = ["Positions", "Words"]
