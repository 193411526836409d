"""Whether compressed gradients go into small buckets.

Those start to travel early in the backward pass, but each one costs the link's latency.
"""

from __future__ import annotations

MIB = 1 << 20
#: From this latency on, further collectives cost more than they save, whatever their size.
HIGH_LATENCY_SECONDS = 0.008
#: DDP's own 25 MiB would start most of a small model's communication after the backward pass. Its buckets mix vectors
#: with matrices, and so take two collectives each, which makes still smaller ones costly.
SMALL_DDP_BYTES = 4 * MIB

_LATENCY_SECONDS_PER_MIB = 0.002
_WRAPPER_BUCKETS = 8  # All but the last overlap the backward pass.


def small_wrapper_bytes(model_bytes: int) -> int:
    return max(model_bytes // _WRAPPER_BUCKETS, MIB)


def small_buckets_pay(bucket_bytes: int, latency_seconds: float) -> bool:
    return latency_seconds < min(_LATENCY_SECONDS_PER_MIB * bucket_bytes / MIB, HIGH_LATENCY_SECONDS)
