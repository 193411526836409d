"""MapReduce over ranks: processes data of any size in bounded memory.

Pairs are serialized when they are emitted, with order-preserving keys and type-prefixed values, so sorting and
shuffling see only bytes. They collect in a table of fixed size, which is sorted and spilled when it is full. Each rank
merges its spills into one sorted stream per destination, and sends these by all-to-all. Hash partitioning assigns 1,024
buckets to the ranks by size. Background threads exchange heartbeats, so a long computation does not time out.
"""

from .job import run
from .maps import Positions, Words
from .result import Result, Stats
from .sources.source import Source, records
from .sources.tables import csv, parquet
from .sources.text import jsonl, libsvm, text

__all__ = [
    "Positions",
    "Result",
    "Source",
    "Stats",
    "Words",
    "csv",
    "jsonl",
    "libsvm",
    "parquet",
    "records",
    "run",
    "text",
]
