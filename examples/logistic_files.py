"""The files of logistic.py: samples as libsvm or CSV, of which each rank reads a part, and the saved model."""

import bz2
import csv
import gzip
import itertools
import json
import lzma
import re
import sys
from dataclasses import dataclass, field

import numpy as np
from scipy import sparse

from pycoll import mapreduce
from pycoll.mapreduce.sources.csv_rows import find_delimiters

VERSION = 3  # Version 1 has no first line, and its coefficients are those of standardized features.
MOST_FEATURES = 2**31 - 1
MOST_DENSE = 2**28  # numbers in a saved table that has a row for every feature
BLOCKS = {"block": 1 << 20, "most": 1 << 28}
LABEL_NAMES = ("label", "target", "class", "y")
LIBSVM_LINE = re.compile(r"\s*[-+.,\deE]+\s+(qid|\d+):")
NUMBER = re.compile(r"\s*[-+]?(\d+[.,]?\d*|[.,]\d+)([eE][-+]?\d+)?\s*")


# ---- Samples


@dataclass
class Samples:
    """A rank's lines. The columns of `x` have a libsvm file's own indices. table: of a CSV file."""

    labels: np.ndarray
    x: sparse.csr_array
    table: Table | None = None


def read(path, part, parts, target=None):
    """The lines whose first byte is in range `part` of `parts` of all files, which follow each other by name."""
    text = mapreduce.text(path)
    first = next((split for split in text.splits(sys.maxsize) if split.nbytes), None)
    table, source = first and Table.of(text, first, target), mapreduce.libsvm(path)
    size = max(-(-sum(split.nbytes for split in source.splits()) // parts), 1)
    blocks, before = [([], [], np.empty(0, int), [])], 0
    for split in source.splits(size):  # A compressed file is one split.
        is_mine, before = min(before // size, parts - 1) == part, before + split.nbytes
        if is_mine and table:
            blocks += table.blocks(text, split)
        elif is_mine:
            for samples in filter(None, map(list, source.read(split, **BLOCKS))):
                labels, indices, values = zip(*samples, strict=True)
                blocks.append((labels, list(map(len, indices)), np.concatenate(indices), np.concatenate(values)))
    labels, lengths, indices, values = map(np.concatenate, zip(*blocks, strict=True))
    if not table and flaw_of(labels, indices, values):
        raise first_bad_line(path, flaw_of)
    shape = len(labels), len(table.features) if table else indices.max(initial=0) + 1
    x = sparse.csr_array((values, indices, np.append(0, np.cumsum(lengths, dtype=int))), shape)
    if not x.has_canonical_format:  # Of a feature that a line has twice, the last value holds.
        places = np.stack([np.repeat(np.arange(len(labels)), lengths.astype(int)), x.indices])[:, ::-1]
        places, last = np.unique(places, axis=1, return_index=True)
        x = sparse.csr_array((values[::-1][last], tuple(places)), shape)
    return Samples(labels, x, table)


def flaw_of(label, indices, values):
    if not (np.isfinite(label).all() and np.isfinite(values).all()):
        return "has a NaN or an infinity, wanted finite numbers"
    if indices.min(initial=0) < 0 or indices.max(initial=0) > MOST_FEATURES:
        return f"has a column out of range, wanted an index from 0 to {MOST_FEATURES}"
    return ""


def first_bad_line(path, flaw_of):
    """Of a libsvm file. Reads it again, since a rank does not know how many lines come before its own."""
    samples, text = mapreduce.libsvm(path), mapreduce.text(path)
    for split in samples.splits(sys.maxsize):
        numbers = (number for number, line in enumerate(lines_of(text, split), 1) if line.partition("#")[0].split())
        for number, sample in zip(numbers, (s for block in samples.read(split, **BLOCKS) for s in block), strict=True):
            if flaw := flaw_of(*sample):
                return ValueError(f"{split.url}: line {number} {flaw}")
    return ValueError(f"{path}: it has changed while it was read")


def lines_of(text, split):
    return (line for block in text.read(split, **BLOCKS) for line in block)


@dataclass
class Table:
    """The layout of CSV files. Each file may repeat the lines in `head`: a title, and the columns' names."""

    delimiter: str
    head: set[str]
    names: list[str]  # They are numbers from 1 on if there is no header.
    label: int
    features: list[int]
    has_header: bool

    @staticmethod
    def of(text, split, target):
        """None for a libsvm file. target: the name of the labels' column."""
        lines = [line for line in itertools.islice(lines_of(text, split), 100) if line.strip(" \t,;|")]
        plain = [line for line in lines if not line.lstrip().startswith("#")]
        if any(map(LIBSVM_LINE.match, plain)) or not plain:
            return None
        last = plain[-1].rstrip().rstrip(" ,;|")  # The first lines may be a title.
        delimiter = next(iter(find_delimiters([last], {"skipinitialspace": True})), None)
        if not delimiter:
            return None
        rows = [fields_of(line, delimiter) for line in lines]
        first = next((i for i, row in enumerate(rows) if _is_data(row) and lines[i] in plain), None)
        if first is None:
            raise ValueError(f"{split.url}: its first {len(rows)} rows have no numbers, wanted numeric features")
        wanted, width = (target.lower(),) if target else LABEL_NAMES, max(len(rows[first]), 2)
        # A row of units may follow the header, so one that names the labels' column comes before the nearest one.
        headers = [row for row in rows[:first] if any(name.lower() in wanted for name in row)][::-1] + rows[:first][-1:]
        header = next((row for row in headers if len(row) >= width), None)
        has_header, names = bool(header), header or [str(i + 1) for i in range(max(map(len, rows[first:])))]
        known = [i for i, name in enumerate(names) if name.lower() in wanted]
        if target and not known:
            raise ValueError(f"{split.url} has no column {target!r}, only {', '.join(names[:20])}")
        label = min(
            known, key=lambda i: (*LABEL_NAMES, names[i].lower()).index(names[i].lower()), default=len(names) - 1
        )
        features = [i for i, name in enumerate(names) if i != label and (i or name)]  # pandas writes its index first.
        return Table(delimiter, set(lines[:first]), names, label, features, has_header)

    def blocks(self, text, split):
        """Labels as text, and the features that are not zero, as read() collects them."""
        for block in text.read(split, **BLOCKS):
            try:
                rows = [self._row(line) for line in block if self._has_sample(line)]
            except ValueError:
                raise self._first_bad_line(text, split.url) from None
            if rows:
                labels, values = zip(*rows, strict=True)
                x = sparse.csr_array(np.array(values))
                yield labels, np.diff(x.indptr), x.indices, x.data

    def _has_sample(self, line):
        return line.strip(" \t,;|") and line not in self.head and not line.lstrip().startswith("#")

    def _row(self, line):
        fields = fields_of(line, self.delimiter)
        if len(fields) < len(self.names) <= line.count(self.delimiter) + 1:  # Its last cells are empty.
            fields += [""] * (len(self.names) - len(fields))
        if len(fields) != len(self.names):
            raise ValueError(f"has {len(fields)} values, wanted {len(self.names)}")
        if not fields[self.label]:
            raise ValueError("has no label")
        numbers = [fields[i].replace(",", ".") if self.delimiter == ";" else fields[i] for i in self.features]
        try:
            values = np.array(numbers, float)
        except ValueError:
            values = np.array(
                [float(each) if NUMBER.fullmatch(each) and "," not in each else np.nan for each in numbers]
            )
        if not np.isfinite(values).all():
            place = self.features[np.isfinite(values).argmin()]
            raise ValueError(f"has {fields[place]!r} in column {self.names[place]!r}, wanted a finite number")
        label = fields[self.label]
        return label.replace(",", ".") if NUMBER.fullmatch(label) else label, values

    def _first_bad_line(self, text, url):
        (split,) = (each for each in text.splits(sys.maxsize) if each.url == url)
        for number, line in enumerate(lines_of(text, split), 1):
            try:
                if self._has_sample(line):
                    self._row(line)
            except ValueError as error:
                return ValueError(f"{url}: line {number} {error}")
        return ValueError(f"{url}: it has changed while it was read")


def fields_of(line, delimiter):
    """Without the empty ones at the end, which a trailing separator leaves."""
    fields = [each.strip() for each in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])]
    while fields and not fields[-1]:
        fields.pop()
    return fields


def _is_data(row):
    """A header may have years among its names, and pandas numbers columns that have no names."""
    numbers = [each for each in row if NUMBER.fullmatch(each)]
    is_numbered = len(numbers) > 2 and numbers == list(map(str, range(len(numbers))))
    return bool(numbers) and len(row) > 1 and len(numbers) >= len(list(filter(None, row))) / 2 and not is_numbered


# ---- The model


@dataclass
class Model:
    """w has a row for each of `columns`, and the intercepts last. Other features, up to `width`, have no effect.

    about: what else the first line of its file says.
    """

    columns: np.ndarray
    w: np.ndarray
    width: int
    classes: np.ndarray
    about: dict = field(default_factory=dict)


def save(path, model):
    is_dense = (model.width + 1) * model.w.shape[1] <= MOST_DENSE
    about = model.about | ({} if is_dense else {"width": model.width})
    zeros = " ".join("0" * model.w.shape[1]) + "\n"
    path.parent.mkdir(parents=True, exist_ok=True)
    with _opened(path, "wt") as file:
        file.write(f"# {json.dumps({'version': VERSION, 'labels': model.classes.tolist(), **about})}\n")
        written = 0
        for column, row in zip([*model.columns.tolist(), model.width], model.w.tolist(), strict=True):
            for begin in range(written, column * is_dense, 1 << 20):
                file.write(zeros * min(column - begin, 1 << 20))
            file.write(" ".join(f"{x:.17g}" for x in ([] if is_dense else [column]) + row) + "\n")
            written = column + 1


def load(path):
    """Its `classes` are None for version 1."""
    try:
        with _opened(path, "rt") as file:
            first = file.readline()
            about = json.loads(first[1:]) if first.startswith("#") else {"version": 1, "labels": None}
            if (version := about.pop("version")) > VERSION:
                raise ValueError(f"it has version {version}, wanted at most {VERSION}")
            lines, parts, rows = itertools.chain([first], file), [], 0
            while block := list(itertools.islice(lines, 1 << 16)):
                if block := [line for line in block if line.partition("#")[0].strip()]:
                    table = np.loadtxt(block, ndmin=2)
                    parts.append((rows + np.flatnonzero(table.any(1)), table[table.any(1)]))
                    rows, last = rows + len(table), table[-1:]
        if not rows:
            raise ValueError("it has no coefficients")
        columns, w = map(np.concatenate, zip(*parts, strict=True))
        columns, w, width = columns[columns < rows - 1], np.vstack([w[columns < rows - 1], last]), rows - 1
        if "width" in about:
            columns, w, width = w[:-1, 0].astype(int), w[:, 1:], about.pop("width")
        classes = None if version == 1 else np.array(about["labels"])
        if not np.isfinite(w).all() or (classes is not None and len(classes) != max(w.shape[1], 2)):
            raise ValueError(f"it has {(width + 1, w.shape[1])} coefficients for {np.size(classes)} labels")
        del about["labels"]
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{path}: wanted a file of --save: {error}") from None
    return Model(columns, w, width, classes, about)


def _opened(path, mode):
    """As NumPy does, it compresses by the name."""
    return {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}.get(path.suffix, open)(path, mode)
