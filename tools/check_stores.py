#!/usr/bin/env python3
"""Which CUDA kernels store vectors in pieces, from their PTX.

    check_stores.py PTX...   checks what nvcc -ptx made of csrc/kernels/device/quantize_cuda.cu or its like

A thread of these kernels has kRows packs of each array (device/pack.h), so as many vector stores. nvcc takes some apart
where that lets two branches share a store: then the kernel's results are right, and its writes take more transactions.
Prints one line for each kernel whose vector stores are no multiple of kRows, and exits with 1 if there is any, or if a
file has no vector store at all.
"""

import re
import sys
from pathlib import Path

ROWS = 4
ENTRY = re.compile(r"\.entry (\S+?)\(")
STORE = re.compile(r"\bst\.(?:global\.)?v[24]\.")


def vector_stores(ptx: str) -> dict[str, int]:
    """Their number by kernel (its mangled name)."""
    found: dict[str, int] = {}
    entry = None
    for line in ptx.splitlines():
        if named := ENTRY.search(line):
            entry = named[1]
            found[entry] = 0
        elif entry:
            found[entry] += len(STORE.findall(line))
    return found


def complaints(ptx: str) -> list[str]:
    """One line for each kernel that stores vectors in pieces."""
    found = vector_stores(ptx)
    if not any(found.values()):
        return ["no vector store in it"]
    return [
        f"stores in pieces: {name}: {stores} vector stores, wanted a multiple of {ROWS}"
        for name, stores in found.items()
        if stores % ROWS
    ]


def main() -> int:
    found = [f"{path}: {line}" for path in sys.argv[1:] for line in complaints(Path(path).read_text())]
    print("\n".join(found) or "stores: whole vectors")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main())
