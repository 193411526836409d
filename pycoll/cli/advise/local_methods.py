"""Predicts the time per step of a local method, which synchronizes once per round of several local steps.

The cost of a round is divided among its steps. SparseLoCo's orthogonalization is omitted.
"""

from collections.abc import Mapping
from dataclasses import replace

from ...codec import Codec, parse
from .cost import Bucket, Cost, Group, Speed, compressed, dense
from .evidence import Result
from .report import Row, Training, dense_bytes

# A round makes these passes over all parameters, each as long as an addition: difference, outer step, read and write.
PASSES = 4


def codec_of(method: Result) -> Codec | None:
    """Returns the codec whose kernels are timed for the method, if it has one."""
    return parse(method.settings.get("codec") or "none")


def local_rows(training: Training, group: Group) -> list[Row]:
    """Returns a row of predicted communication per step for each local-update method, such as DiLoCo.

    All parameters are sent as one array. The transfer overlaps with as many steps as the method's `delay` setting.
    """
    buckets, _, methods, speeds, add, compute, benchmark, _ = training
    count, rows = sum(bucket.count for bucket in buckets), []
    passes = PASSES * add * count
    for method in methods:
        steps, delay = method.settings["sync_every"], method.settings.get("delay", 0)
        cost = _round_cost(method, count, group, speeds, add)
        sent = _round_cost(method, count, replace(group, memory=0), speeds, add).bytes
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


def _round_cost(method: Result, count: int, group: Group, speeds: Mapping[Codec, Speed], add: float) -> Cost:
    codec = codec_of(method)
    if codec is None:
        return dense(count, group, add)
    return compressed(codec, Bucket(((count,),)), group, speeds[codec], add)
