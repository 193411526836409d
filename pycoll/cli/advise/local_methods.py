"""Predicts a step of a local method: the cost of a round, divided among its steps.

SparseLoCo's orthogonalization is omitted.
"""

from collections.abc import Mapping
from dataclasses import replace

from ...codec import Codec, parse
from .cost import Bucket, Cost, Group, Speed, compressed, dense
from .evidence import Result
from .report import Row, Training, dense_bytes

PASSES = 4  # over all parameters in a round, each as long as an addition: difference, outer step, reading and writing


def codec_of(method: Result) -> Codec | None:
    """Whose kernels are timed for it."""
    return parse(method.settings.get("codec") or "none")


def local_rows(training: Training, group: Group) -> list[Row]:
    """All parameters travel as one array, behind the compute of `delay` steps."""
    buckets, _, methods, speeds, add, compute, benchmark, _ = training
    count, rows = sum(bucket.count for bucket in buckets), []
    passes = PASSES * add * count
    for method in methods:
        steps, delay = method.settings["sync_every"], method.settings.get("delay", 0)
        cost = _round(method, count, group, speeds, add)
        sent = _round(method, count, replace(group, memory=0), speeds, add).bytes
        row = Row(
            method.name,
            seconds=(cost.seconds + passes) / steps,
            wire=cost.wire / steps,
            kernels=(cost.kernels + passes) / steps,
            bytes=cost.bytes / steps,
            ratio=dense_bytes(buckets, group) * steps / sent if sent else 1.0,
            pays_below=None,
            exposed=(passes + max(cost.seconds - delay * compute, 0)) / steps,
            price=benchmark.result(method.name).price,
            algorithm=cost.algorithm,
        )
        rows.append(row)
    return rows


def _round(method: Result, count: int, group: Group, speeds: Mapping[Codec, Speed], add: float) -> Cost:
    codec = codec_of(method)
    if codec is None:
        return dense(count, group, add)
    return compressed(codec, Bucket(((count,),)), group, speeds[codec], add)
