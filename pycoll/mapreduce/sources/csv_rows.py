"""Reads the rows of CSV files, in the variants that spreadsheets and other programs save."""

import contextlib
import csv
import io
import itertools
import re
from collections.abc import Iterator
from typing import Any

from ...base.logger import counted
from ...errors import InvalidArgument

_DELIMITERS = "\t;|,"  # the comma is last, since it may be a decimal one
_SAMPLE_LINES, _SAMPLE_CHARACTERS = 20, 1 << 20  # limits of the sample that decides the delimiter
_SEP_LINE = re.compile(r'("?)sep=(.)\1[,;\t ]*[\r\n]*', re.IGNORECASE)  # by which Excel is told the delimiter
_TITLE_HINT = "; the first row is taken for the header, so remove any title above it"


class Rows:
    """An iterable of a CSV file's rows below the header, as dicts.

    most: the maximum characters of a row. options: for Python's csv.reader.
    """

    def __init__(self, url: str, file: io.TextIOWrapper, most: int, options: dict[str, Any]) -> None:
        self._url, self._file, self._max_characters, self._options = url, file, most, dict(options)
        self._lines_read = 0  # lines taken from the file
        self._row_start_line = 1  # the line on which the current row begins; a quoted field may span lines
        self._row_lines: list[str] = []  # the lines of that row
        self._is_first_row = True  # below the header
        self._is_delimiter_guessed = self._quotes_may_be_text = False

    def __iter__(self) -> Iterator[dict[str, str]]:
        try:
            yield from self._dicts(
                csv.reader(self._recorded_lines(self._detect_delimiter()), **{"strict": True, **self._options})
            )
        except csv.Error as error:
            raise self._error(str(error)) from None
        except UnicodeDecodeError as error:
            # The block that failed to decode begins in the next line, and may span many lines.
            before = error.object[: error.start].decode(error.encoding, "replace")
            line = self._lines_read + 1 + len(re.findall("\r\n|\r|\n", before))
            raise InvalidArgument(
                f"csv: {self._url}, line {line}, is not {self._file.encoding}: {error.reason}; name its encoding="
            ) from None

    def _lines(self) -> Iterator[str]:
        while line := self._file.readline(self._max_characters + 1):
            self._lines_read += 1
            if len(line) > self._max_characters:
                raise self._too_long_error(self._lines_read)
            yield line

    def _recorded_lines(self, lines: Iterator[str]) -> Iterator[str]:
        characters = 0
        for line in lines:
            characters = len(line) + (characters if self._row_lines else 0)
            if characters > self._max_characters:
                raise self._too_long_error(self._row_start_line)
            self._row_lines.append(line)
            yield line

    def _detect_delimiter(self) -> Iterator[str]:
        """Determines the delimiter, and returns the lines from the header on."""
        lines, options = self._lines(), self._options
        named = "delimiter" in options or "dialect" in options
        sample = list(itertools.islice(itertools.dropwhile(str.isspace, lines), 1))
        self._row_start_line = self._lines_read
        if sample and (sep := _SEP_LINE.fullmatch(sample[0])):
            sample, self._row_start_line = [], self._row_start_line + 1
            if not named:
                options["delimiter"], named = sep[2], True
        if not named:
            while len(sample) < _SAMPLE_LINES and sum(map(len, sample)) < _SAMPLE_CHARACTERS:
                if (line := next(lines, None)) is None:
                    break
                sample.append(line)
            options["delimiter"] = self._choose_delimiter(sample)
            self._is_delimiter_guessed = options["delimiter"] != ","
        self._quotes_may_be_text = options.get("delimiter") == "\t" and not {"quoting", "quotechar"} & set(options)
        return itertools.chain(sample, lines)

    def _choose_delimiter(self, sample: list[str]) -> str:
        columns = find_delimiters(sample, self._options)
        fitting = sorted(delimiter for delimiter, count in columns.items() if count >= columns.get(",", 0))
        if len(fitting) < 2:
            return fitting[0] if fitting else ","
        places = " and at ".join(map(repr, fitting))
        raise InvalidArgument(f"csv: {self._url} could be split at {places}: name its delimiter=")

    def _dicts(self, rows: Iterator[list[str]]) -> Iterator[dict[str, str]]:
        names: list[str] = []
        unnamed: list[int] = []  # spreadsheets save columns that are merely formatted
        for row in rows:
            if self._quotes_may_be_text and len(self._row_lines) > 1:
                self._check_not_joined_by_quotes(len(names or row))
            if names and len(row) != len(names) and any(map(str.strip, map(str, row))):
                row = _without_trailing_separator(row, names)
            if names and len(row) == len(names):
                record = dict(zip(names, row, strict=True))
                if self._is_first_row and len(names) == 2 and row[1] and not (unnamed or names[1]):  # A padded title.
                    raise self._error(f"column 2 has a value, wanted a name for it{_TITLE_HINT}")
                if unnamed:
                    self._check_empty(row, unnamed)
                    del record[""]
                self._is_first_row = False
                yield record
            elif any(map(str.strip, map(str, row))):
                if names:
                    raise self._error(
                        f"a row has {counted(len(row), 'field')}, wanted {len(names)}{self._error_hint(row, names)}"
                    )
                names = self._checked_header(row)
                unnamed = [place for place, name in enumerate(names) if not name] if names.count("") > 1 else []
            self._row_start_line += len(self._row_lines)
            self._row_lines.clear()

    def _checked_header(self, names: list[str]) -> list[str]:
        seen = set()
        for name in filter(None, names):
            if name in seen:
                raise InvalidArgument(
                    f"csv: {self._url}: two columns have the same name, {name!r} (line {self._row_start_line})"
                )
            seen.add(name)
        return names

    def _check_empty(self, row: list[str], unnamed: list[int]) -> None:
        for place in unnamed:
            if str(row[place]).strip():
                cause = f"column {place + 1} has a value, but no name, like others of the header"
                raise self._error(cause + (_TITLE_HINT if self._is_first_row else ""))

    def _error_hint(self, row: list[str], names: list[str]) -> str:
        if len(row) < len(names):
            return ""
        if not self._options.get("skipinitialspace") and any(str(field).startswith(' "') for field in row):
            return "; if spaces stand between delimiters and quotation marks, pass skipinitialspace=True"
        return _TITLE_HINT if self._is_first_row or len(names) == 1 else ""

    def _check_not_joined_by_quotes(self, columns: int) -> None:
        """Raises InvalidArgument if quotation marks have joined lines that each look like a row.

        Most tab-separated files quote nothing, and there a field may well begin with a quotation mark.
        """
        if columns > 1 and all(line.count("\t") == columns - 1 for line in self._row_lines if line.strip("\r\n")):
            raise InvalidArgument(
                f"csv: {self._url}, line {self._row_start_line}: quotation marks join {len(self._row_lines)} lines "
                "that each look like a row; pass quoting=csv.QUOTE_NONE if they are text, or csv.QUOTE_MINIMAL if they "
                "are quotes"
            )

    def _too_long_error(self, line: int) -> InvalidArgument:
        return InvalidArgument(
            f"csv: {self._url}, line {line}: a row has more than {self._max_characters} characters, "
            "which does not fit in memory="
        )

    def _error(self, cause: str) -> InvalidArgument:
        if self._quotes_may_be_text and any('"' in line for line in self._row_lines):
            cause += "; if quotation marks are text in this file, pass quoting=csv.QUOTE_NONE"
        elif self._is_delimiter_guessed:
            cause += f"; if its delimiter is not {self._options['delimiter']!r}, name its delimiter="
        return InvalidArgument(f"csv: {self._url}, line {self._row_start_line}: {cause}")


def _without_trailing_separator(row: list[str], names: list[str]) -> list[str]:
    """Fits a row to the header `names` if only one of them ends with a delimiter, as some programs write it."""
    if row[len(names) :] == [""]:
        return row[:-1]
    return [*row, ""] if names[len(row) :] == [""] and len(names) > 2 else row


def find_delimiters(sample: list[str], options: dict[str, Any]) -> dict[str, int]:
    """Returns the delimiters that fit a sample of lines, each with its number of columns. options: for csv.reader.

    A delimiter fits if it splits the first row into several columns, and some other row, if there is any, into as many.
    The comma comes last in the result. csv.Sniffer is not used because it misses a delimiter that also ends the rows;
    both it and CleverCSV guess if several delimiters fit.
    """
    found = {}
    for delimiter in _DELIMITERS:
        counts, filled = [], []
        with contextlib.suppress(csv.Error, ValueError):  # the sample may end within a row
            dialect: dict[str, Any] = options | {"delimiter": delimiter, "strict": False}
            for row in csv.reader(sample, **dialect):
                if any(map(str.strip, map(str, row))):
                    counts.append(len(row))
                    filled.append(len(row) - (not row[-1]))  # without a trailing separator
        if counts and counts[0] > 1 and any(each[0] in (each[1:] or each) for each in (counts, filled)):
            found[delimiter] = counts[0]
    return found
