"""MapReduce over ranks: processes data of any size in bounded memory."""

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
