"""The size of the buckets of compressed gradients.

Small buckets are sent early in the backward pass, so little is left to send after it.
"""

from ...runtime.environment.link_speed import LinkSpeed

MIB = 1 << 20


class _Default(int):
    """An int that marks the default size, to tell it from the same number given by a script."""


#: The size of dense buckets, as in DDP.
DEFAULT_BYTES = _Default(25 * MIB)

_TARGET_BUCKETS = 16  # All but the last overlap the backward pass.
# A CPU's backward pass is slow enough for the Python of many buckets.
_MAX_CPU_BYTES = 4 * MIB
# A bucket holds what the link carries in so many round trips. Collectives that run in turn need more, because nothing
# hides their latency, and two bits are a sixteenth of the bytes.
_ROUND_TRIPS, _SERIAL_ROUND_TRIPS = 2, 64


def is_default(bucket_bytes: int) -> bool:
    return isinstance(bucket_bytes, _Default)


def least_bytes(link: LinkSpeed, *, overlaps: bool = True) -> int:
    """Returns the smallest bucket size, in bytes, that suits the link's bandwidth and latency.

    overlaps: a collective can begin while an earlier one waits for the network.
    """
    round_trips = _ROUND_TRIPS if overlaps else _SERIAL_ROUND_TRIPS
    return int(min(max(link.rate * link.round_trip * round_trips, MIB), DEFAULT_BYTES))


def bucket_bytes(model_bytes: int, least: int = MIB, *, is_cpu: bool = True) -> int:
    """Returns the bucket size for a model of `model_bytes`. least: the lower limit, from least_bytes()."""
    return max(min(model_bytes // _TARGET_BUCKETS, _MAX_CPU_BYTES if is_cpu else DEFAULT_BYTES), least)


def auto_bytes(model_bytes: int, latency_seconds: float, most: int) -> int:
    """Returns the bucket size under codec="auto" where bucket_bytes() does not apply, as for uncompressed buckets.

    On a link of low latency it is an eighth of the model, kept between 1 MiB and `most`. Otherwise it is `most`.
    """
    small = max(model_bytes // 8, MIB)
    return min(small, most) if latency_seconds < min(0.002 * small / MIB, 0.008) else most
