"""Sources whose records are rows of tables."""

import contextlib
import csv as standard
import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from ...errors import InvalidArgument
from .content import check_encoding, text_of
from .csv_rows import Rows
from .source import Files, Source, Split, Urls

_MAX_BATCH_ROWS = 1024
_BUFFER = 256 << 10  # bytes read at once of each column


class Csv(Source):
    kind = "csv"
    files: Files

    def __init__(
        self, urls: Urls, encoding: str, storage_options: dict[str, Any] | None, options: dict[str, Any]
    ) -> None:
        self.files, self._encoding, self._options = Files(urls, storage_options), encoding, options

    def splits(self) -> list[Split]:
        check_encoding(self.kind, self._encoding)
        try:
            standard.reader([], **self._options)
        except (standard.Error, TypeError, ValueError) as error:
            raise InvalidArgument(f"csv: {error}") from None
        # A quoted field may span lines, so rows can be found only by reading a file from its start.
        return self.files.splits()

    def read(self, split: Split, block: int, most: int) -> Iterator[Iterable[Any]]:
        with _field_limit.at_least(most // 4):  # a character may take four bytes
            yield self._rows(split, most)

    def _rows(self, split: Split, most: int) -> Iterator[dict[str, str]]:
        with self.files.open_plain(split) as file:
            yield from Rows(split.url, text_of(self.kind, split.url, file, self._encoding), most, self._options)


class _FieldLimit:
    """Temporarily increases csv.field_size_limit(), one limit for all readers of a process, by default 131,072.

    The limit stays increased while any of pycoll's readers is open, and the last reader to close restores it.
    """

    def __init__(self) -> None:
        self._lock, self._readers, self._original_limit = threading.Lock(), 0, 0

    @contextlib.contextmanager
    def at_least(self, characters: int) -> Iterator[None]:
        with self._lock:
            limit = standard.field_size_limit()
            if not self._readers:
                self._original_limit = limit
            self._readers += 1
            standard.field_size_limit(max(limit, characters))
        try:
            yield
        finally:
            with self._lock:
                self._readers -= 1
                if not self._readers:
                    standard.field_size_limit(self._original_limit)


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
            batch_rows = min(max(block * rows // (8 * max(split.nbytes, 1)), 1), _MAX_BATCH_ROWS)
            groups = list(range(split.begin, split.end))
            for batch in file.iter_batches(batch_rows, row_groups=groups, columns=self._columns, use_threads=False):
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
                ParquetFile(binary, buffer_size=_BUFFER, pre_buffer=False, page_checksum_verification=True) as file,
            ):
                yield file
        except (ArrowException, OSError, UnicodeError) as error:
            # pyarrow reports damage as a bare OSError. Those of a file system have a number or a class of their own.
            if isinstance(error, OSError) and (error.errno or type(error) is not OSError):
                raise
            raise InvalidArgument(f"parquet: {split.url}: {error}") from None


def csv(
    urls: Urls, encoding: str = "utf-8", *, storage_options: dict[str, Any] | None = None, **options: Any
) -> Source:
    """Rows of CSV files with a header, as dicts of str. Each file is read by one rank.

    urls, encoding, storage_options: as in `text`.
    options: passed to Python's csv.reader.

    Without the option `delimiter`, a first line such as `sep=;` names the delimiter. Otherwise it is detected from the
    first 20 lines: whichever of comma, semicolon, tab and | divides header and rows alike. Detection raises
    InvalidArgument if several fit and the comma does not give the most columns.

    The header is the first row that is not blank, and its names must be unique. Several unnamed columns must be empty,
    and are dropped. A single one has the key "". If it is the second of two, the header is taken for a title, which is
    an error. A trailing separator on only the rows, or only the header, is accepted.

    Blank lines are skipped, but a full row of empty fields is a record. Fields keep their spaces unless
    ``skipinitialspace=True``. Ambiguous quotes in a tab-separated file require ``quoting=csv.QUOTE_NONE`` or
    ``csv.QUOTE_MINIMAL``.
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
