"""A TaskPool over ranks that are threads, and a task for it."""

import pycoll
from pycoll import loopback


def over(size, master, **options):
    """What `master(pool)` returns on rank 0."""

    def run(comm):
        with pycoll.TaskPool(comm, **options) as pool:
            return master(pool) if pool else None

    return loopback.run(size, run, timeout=30)[0]


def power(x, exponent=2):
    return x**exponent
