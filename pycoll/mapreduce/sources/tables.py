"""Sources whose records are rows of tables."""

from __future__ import annotations

import codecs
import contextlib
import csv as standard
import io
import re
import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from ...errors import InvalidArgument
from .source import Files, Source, Split, Urls

_ROWS = 1024  # at most at a time
_BUFFER = 256 << 10  # bytes read at once of each column


class Csv(Source):
    kind = "csv"
    files: Files

    def __init__(
        self, urls: Urls, encoding: str, storage_options: dict[str, Any] | None, options: dict[str, Any]
    ) -> None:
        self.files, self._encoding, self._options = Files(urls, storage_options), encoding, options

    def splits(self) -> list[Split]:
        try:
            codecs.lookup(self._encoding)
            standard.reader([], **self._options)
        except (LookupError, TypeError) as error:
            raise InvalidArgument(f"csv: {error}") from None
        # A quoted field may have ends of lines in it, so where a row begins is known from the file's begin only.
        return self.files.splits()

    def read(self, split: Split, block: int, most: int) -> Iterator[Iterable[Any]]:
        with _field_limit.at_least(most // 4):  # a character may take four bytes
            yield self._rows(split)

    def _rows(self, split: Split) -> Iterator[dict[str, str]]:
        is_utf8 = codecs.lookup(self._encoding).name == "utf-8"  # a mark at the begin is no part of a name
        encoding = "utf-8-sig" if is_utf8 else self._encoding
        with self.files.open_plain(split) as binary, io.TextIOWrapper(binary, encoding, newline="") as file:
            rows = standard.reader(file, strict=True, **self._options)
            line = 1  # that the row under way begins in; a quoted field may have ends of lines in it
            try:
                names = next(rows, [])
                if len(set(names)) < len(names):
                    raise InvalidArgument(f"csv: {split.url}: two columns have the same name, among {names}")
                line = rows.line_num + 1
                for row in rows:
                    if row and len(row) != len(names):
                        raise InvalidArgument(
                            f"csv: {split.url}, line {line}: a row has {len(row)} fields, wanted {len(names)}"
                        )
                    if row:
                        yield dict(zip(names, row, strict=True))
                    line = rows.line_num + 1
            except standard.Error as error:
                raise InvalidArgument(f"csv: {split.url}, line {line}: {error}") from None
            except UnicodeDecodeError as error:
                # What was to be decoded begins in the line that comes next, and may have many.
                before = error.object[: error.start].decode(error.encoding, "replace")
                line = rows.line_num + 1 + len(re.findall("\r\n|\r|\n", before))
                raise InvalidArgument(
                    f"csv: {split.url}, line {line}, is not {self._encoding}: {error.reason}; name its encoding="
                ) from None


class _FieldLimit:
    """How many characters a field may have: Python's csv has one number, 131,072, for all readers of a process.

    It is raised while any reader of ours is open, and the last one puts it back.
    """

    def __init__(self) -> None:
        self._lock, self._readers, self._before = threading.Lock(), 0, 0

    @contextlib.contextmanager
    def at_least(self, characters: int) -> Iterator[None]:
        with self._lock:
            limit = standard.field_size_limit()
            if not self._readers:
                self._before = limit
            self._readers += 1
            standard.field_size_limit(max(limit, characters))
        try:
            yield
        finally:
            with self._lock:
                self._readers -= 1
                if not self._readers:
                    standard.field_size_limit(self._before)


_field_limit = _FieldLimit()


class Parquet(Source):
    kind = "parquet"
    files: Files

    def __init__(self, urls: Urls, columns: Sequence[str] | None, storage_options: dict[str, Any] | None) -> None:
        self.files, self._columns = Files(urls, storage_options), columns

    def splits(self) -> list[Split]:
        if isinstance(self._columns, str):
            raise InvalidArgument(f"parquet: columns is {self._columns!r}, wanted names, [{self._columns!r}]")
        splits = []
        for split in self.files.splits():
            with self._open(split) as file:
                names = file.schema_arrow.names
                if lacking := [c for c in self._columns or () if c not in names and c.partition(".")[0] not in names]:
                    raise InvalidArgument(f"parquet: {split.url} has no column {lacking[0]!r}, only {names}")
                for group in range(file.metadata.num_row_groups):
                    nbytes = file.metadata.row_group(group).total_byte_size
                    splits.append(split.part(group, group + 1, 0, nbytes))
        return splits

    def read(self, split: Split, block: int, most: int) -> Iterator[Iterable[Any]]:
        with self._open(split) as file:
            rows = sum(file.metadata.row_group(group).num_rows for group in range(split.begin, split.end))
            # Rows as objects take several times the bytes.
            some = min(max(block * rows // (8 * max(split.nbytes, 1)), 1), _ROWS)
            groups = list(range(split.begin, split.end))
            for batch in file.iter_batches(some, row_groups=groups, columns=self._columns, use_threads=False):
                yield batch.to_pylist()

    @contextlib.contextmanager
    def _open(self, split: Split) -> Iterator[Any]:
        try:
            from pyarrow import ArrowException
            from pyarrow.parquet import ParquetFile
        except ImportError:
            raise InvalidArgument("parquet: needs pyarrow: pip install pyarrow") from None
        try:
            with (
                self.files.open(split) as binary,
                # Columns are read a buffer at a time, not a row group at a time.
                ParquetFile(binary, buffer_size=_BUFFER, pre_buffer=False) as file,
            ):
                yield file
        except ArrowException as error:
            raise InvalidArgument(f"parquet: {split.url}: {error}") from None


def csv(
    urls: Urls, encoding: str = "utf-8", *, storage_options: dict[str, Any] | None = None, **options: Any
) -> Source:
    """Rows of CSV files with a header, as dicts of str. Each file is read by one rank.

    urls, storage_options: as in `text`. encoding: any that Python supports. options: passed to Python's csv.reader,
    delimiter for example.
    """
    return Csv(urls, encoding, storage_options, options)


def parquet(
    urls: Urls, columns: Sequence[str] | None = None, *, storage_options: dict[str, Any] | None = None
) -> Source:
    """Rows of Parquet files as dicts, limited to `columns` (default: all). Row groups are divided among ranks.

    urls, storage_options: as in `text`. Needs pyarrow.
    """
    return Parquet(urls, columns, storage_options)


__all__ = ["csv", "parquet"]
