"""Sources whose records are lines: plain text, JSON Lines and libsvm."""

import codecs
import contextlib
import io
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from ...base.files import parse_json
from ...errors import InvalidArgument
from .content import Content, check_encoding, is_utf8, lines_of
from .source import Files, Source, Split, Urls, compression

_SPLIT = 32 << 20  # the bytes of one split
_SPACE = re.compile(rb"[ \n\t\r\v\f]")
_MAX_JSON_DEPTH = 900  # Python's parser overflows its stack at about 1000
_MAX_RECOUNT_BYTES = 1 << 30  # bytes that are read again to find the number of a faulty line
_NO_RECORD = object()  # None cannot mark this, since it is a valid JSON record.

Parse = Callable[[str], Any]


class Text(Source):
    """A source whose records are the lines of files, each passed through `parse` if that is given."""

    files: Files

    def __init__(
        self, kind: str, urls: Urls, parse: Parse | None, encoding: str, storage_options: dict[str, Any] | None
    ) -> None:
        self.kind, self.files, self._parse, self._encoding = kind, Files(urls, storage_options), parse, encoding

    def is_utf8(self) -> bool:
        """True if the bytes of a file are its text in UTF-8."""
        return is_utf8(self._encoding)

    def splits(self, nbytes: int | None = None) -> list[Split]:
        """Returns all splits, in order. nbytes: the size of a split, if a file can be divided; by default 32 MiB."""
        nbytes = nbytes or _SPLIT
        check_encoding(self.kind, self._encoding)
        splits, position = [], 0
        for file in self.files.splits():
            step = nbytes if file.nbytes > nbytes and self._is_divisible(file) else max(file.nbytes, 1)
            for begin in range(0, file.nbytes, step):
                end = min(begin + step, file.nbytes)
                splits.append(file.part(begin, end, position + begin, end - begin))
            position += file.nbytes
        return splits

    def blocks(self, split: Split, block: int, most: int, words: bool = False) -> Iterator[tuple[int, Any]]:
        """Yields (position, bytes) for blocks of the lines that begin in the split. Requires is_utf8().

        A position is a byte offset, counted over all input files.

        block: the approximate size of a block in bytes.
        most: the most bytes of a line, or with `words` of a word; more raise InvalidArgument.
        words: whether a block may end after any word, and not only after a line.
        """
        with self._open(split) as content:
            if not words and not is_utf8(content.stored):
                raise InvalidArgument(
                    f"mapreduce: Positions() takes text in UTF-8, and {split.url} is {content.stored}"
                )
            for at, data in self._blocks(split, content, block, most, words):
                yield split.position - split.begin + at, data

    def read(self, split: Split, block: int, most: int) -> Iterator[Iterable[Any]]:
        with self._open(split) as content:
            # Text and its lines take several times the bytes.
            for at, data in self._blocks(split, content, max(block // 8, 64 << 10), most // 4, False):
                try:
                    lines = str(data, content.encoding).split("\n")
                except UnicodeDecodeError as error:
                    raise InvalidArgument(
                        f"{self.kind}: {split.url} is not {content.encoding} at byte {at + error.start} "
                        f"({self._line_label(split, at + error.start)}); name its encoding="
                    ) from None
                if not lines[-1]:
                    lines.pop()
                yield (
                    self._parse_lines(split, at, lines) if self._parse else [line.removesuffix("\r") for line in lines]
                )

    def _is_divisible(self, file: Split) -> bool:
        if compression(file.url):
            return False
        with self._open(file) as content:
            return content.divisible

    @contextlib.contextmanager
    def _open(self, split: Split) -> Iterator[Content]:
        with self.files.open_plain(split) as file:
            if split.begin:
                yield Content(file, self._encoding, self._encoding, True)
            else:
                seekable = not compression(split.url) and file.seekable()
                yield lines_of(self.kind, split.url, file, self._encoding, seekable=seekable)

    def _blocks(self, split: Split, content: Content, block: int, most: int, words: bool) -> Iterator[tuple[int, Any]]:
        """Yields (offset in content.file, bytes) for the split's blocks. An indivisible file is read to its end."""
        file, whole, at = content.file, not content.divisible, split.begin
        if at:  # A line that began earlier belongs to the previous split, so it is skipped.
            file.seek(at - 1)
            at -= 1
            for piece in _rest_of_line(file, words, block):
                at += len(piece)
                if at >= split.end:
                    return
        while whole or at < split.end:
            data: Any = file.read(block if whole else min(block, split.end - at))
            if not data:
                return
            last = data[-1:]
            if not (_SPACE.match(last) if words else last == b"\n"):
                cut = max(data.rfind(end) for end in (b" \n\t\r\v\f" if words else b"\n")) + 1
                if cut and len(data) == block and not whole:  # the rest is read again
                    file.seek(at + cut)
                    data = memoryview(data)[:cut]
                else:
                    pieces, nbytes = [data], len(data)
                    for piece in _rest_of_line(file, words, block):
                        pieces.append(piece)
                        nbytes += len(piece)
                        if nbytes > most:
                            raise InvalidArgument(
                                f"{self.kind}: {split.url} has a {'word' if words else 'line'} of more than {most} "
                                f"bytes ({self._line_label(split, at + cut)}), which does not fit in memory="
                            )
                    data = b"".join(pieces)
                    if at == 0 and b"\n" not in data:  # its first line was too long to show that lines end with CR
                        data = data.replace(b"\r", b"\n")
            mark = len(codecs.BOM_UTF8) if at == 0 and is_utf8(content.encoding) and data[:3] == codecs.BOM_UTF8 else 0
            yield at + mark, memoryview(data)[mark:] if mark else data
            at += len(data)

    def _parse_lines(self, split: Split, at: int, lines: list[str]) -> Iterator[Any]:
        assert self._parse
        for later, line in enumerate(lines):
            try:
                record = self._parse(line)
            except (ValueError, OverflowError) as error:
                shown = line if len(line) <= 80 else line[:77] + "..."
                raise InvalidArgument(
                    f"{self.kind}: {split.url} has a line {shown!r} ({self._line_label(split, at, later)}): {error}"
                ) from None
            if record is not _NO_RECORD:
                yield record

    def _line_label(self, split: Split, at: int, later: int = 0) -> str:
        """Returns a label such as "line 7" for the line that is `later` lines after the one at offset `at`."""
        if at > _MAX_RECOUNT_BYTES:
            return f"line {later + 1} from byte {at} on"
        with self._open(split.part(0, split.end, 0, 0)) as content:
            while at and (data := content.file.read(min(at, 1 << 20))):
                at, later = at - len(data), later + data.count(b"\n")
        return f"line {later + 1}"


def _rest_of_line(file: io.BufferedReader, words: bool, block: int) -> Iterator[bytes]:
    """Yields in pieces the rest of the current line, or word, including the character that ends it."""
    while piece := file.peek(1)[:block] if words else file.readline(block):
        if not words:
            yield piece
            if piece[-1:] == b"\n":
                return
            continue
        space = _SPACE.search(piece)
        yield file.read(space.end() if space else len(piece))
        if space:
            return


def check_positions(source: Source, splits: list[Split]) -> None:
    """Raises InvalidArgument if Positions cannot index the files, since they are not UTF-8 or are compressed."""
    if isinstance(source, Text) and not source.is_utf8():
        raise InvalidArgument("mapreduce: Positions() takes text in UTF-8, and source has another encoding")
    for split in splits:
        if compression(split.url):
            raise InvalidArgument(
                f"mapreduce: {split.url} is compressed, so its lines have no Positions; decompress it"
            )


def text(urls: Urls, encoding: str = "utf-8", *, storage_options: dict[str, Any] | None = None) -> Source:
    """Lines of text files, as str without line endings.

    Lines end in LF or CRLF, or in CR if the first 64 KiB have no LF. Binary files are rejected. Large files are divided
    among the ranks in splits of 32 MiB. A file that is compressed, is UTF-16 or has CR line ends is one split.

    Args:
        urls: paths or fsspec URLs of files or folders, or patterns with `*`. Files ending in .gz and the like are
            decompressed. A pattern reads the files that it matches, and ``**`` also those in folders; any other match
            of a folder with files is an error. Hidden names and other tools' markers, such as ``_SUCCESS``,
            ``_metadata`` and ``_temporary``, are skipped unless the URL spells out their first character.
        encoding: of files that do not show theirs by a byte order mark; any that Python supports.
        storage_options: fsspec options for the file system, such as credentials.
    """
    return Text("text", urls, None, encoding, storage_options)


def jsonl(urls: Urls, encoding: str = "utf-8", *, storage_options: dict[str, Any] | None = None) -> Source:
    """The parsed value of each line of JSON Lines files; empty lines are skipped. Arguments: as in `text`.

    A line ``null`` is the record None. Values may nest 900 levels deep.
    """
    return Text("jsonl", urls, _parse_jsonl, encoding, storage_options)


def libsvm(urls: Urls, encoding: str = "utf-8", *, storage_options: dict[str, Any] | None = None) -> Source:
    """Samples of libsvm files as (label, indices, values): float, int64 array, float64 array. Arguments: as in `text`.

    Indices are those of the file. Comments after # and qid fields are ignored.
    """
    return Text("libsvm", urls, _parse_libsvm, encoding, storage_options)


def _parse_jsonl(line: str) -> Any:
    if not line or line.isspace():
        return _NO_RECORD
    try:
        return parse_json(line, _MAX_JSON_DEPTH)
    except ValueError as error:
        raise ValueError(f"wanted one JSON value a line, and this one {error}") from None


def _parse_libsvm(line: str) -> Any:
    fields = line.partition("#")[0].split()
    if not fields:
        return _NO_RECORD
    pairs = [field.split(":") for field in fields[1:] if not field.startswith("qid:")]
    if any(len(pair) != 2 for pair in pairs):
        raise ValueError("wanted a label, then index:value")
    indices = np.array([int(index) for index, _ in pairs], np.int64)
    return float(fields[0]), indices, np.array([float(value) for _, value in pairs])


__all__ = ["jsonl", "libsvm", "text"]
