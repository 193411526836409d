"""Digests of the Parquet files that a contestant wrote: python check.py FOLDER count|index|spark-index."""

import itertools
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from oracle import digest, whole
from pyarrow.parquet import ParquetFile


def rows(folder: str, task: str) -> Iterator[tuple[bytes, bytes]]:
    """Of an index whose line numbers are a contestant's own: how many lines each word has."""
    for path in sorted(Path(folder).glob("part-*")):
        for batch in ParquetFile(path).iter_batches(4096):
            keys, values = batch.column(0).to_pylist(), batch.column(1)
            if task == "count":
                pairs = zip(keys, map(whole, values.to_pylist()), strict=True)
            else:
                ends = values.offsets.to_numpy()
                ids = values.values.to_numpy().astype(np.int64)
                lists = [ids[begin:end] for begin, end in itertools.pairwise(ends.tolist())]
                assert all((np.diff(one) > 0).all() for one in lists), "a list is not ascending"
                pairs = (
                    (k, whole(len(v)) if task == "spark-index" else v.tobytes())
                    for k, v in zip(keys, lists, strict=True)
                )
            yield from ((key.encode(), value) for key, value in pairs)


if __name__ == "__main__":
    print(digest(rows(sys.argv[1], sys.argv[2])))
