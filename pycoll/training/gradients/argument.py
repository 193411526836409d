"""Converts the `codec` argument of optimizers and hooks to a Compression. A bad one raises InvalidArgument."""

from typing import Any, NamedTuple

from ...codec import Codec
from ...codec.parse import named
from ...comm import Communicator
from ...errors import InvalidArgument
from .auto.auto_codec import STOCHASTIC, AutoCodec, is_auto, is_networked
from .auto.candidates import AVERAGING
from .compression import Compression


def compression_of(codec: Any) -> Compression | None:
    """Returns the Compression for a codec, a codec's name or a Compression, and None for None."""
    codec = named(codec)
    if codec is None or isinstance(codec, Compression):
        return codec
    if not isinstance(codec, Codec):
        raise InvalidArgument(
            f"codec is {codec!r}, wanted one of pycoll.codec, pycoll.Int8() for example, or a pycoll.Compression"
        )
    return Compression(codec)


class OptimizerCodec(NamedTuple):
    """An optimizer's argument `codec`, parsed.

    compression: how gradients are compressed, or None.
    always_resets: every step uses error reset, which sends weight changes instead of gradients.
    reset_codec: the codec for those weight changes, or None for the default.
    """

    compression: Compression | None
    always_resets: bool = False
    reset_codec: Codec | None = None


def optimizer_codec(caller: str, codec: Any, *, error_reset: bool) -> OptimizerCodec:
    """Parses the argument `codec` of a DistributedOptimizer, for torch or for Keras."""
    if is_auto(codec):
        return OptimizerCodec(Compression(AutoCodec(caller, error_reset=error_reset)))
    compression = compression_of(codec)
    if not error_reset:
        return OptimizerCodec(compression)
    if isinstance(codec, Compression) or (compression and compression.codec.needs_matrices):
        raise InvalidArgument(
            f"{caller}: codec is {codec!r}, but error_reset wants one of pycoll.codec except PowerSGD, "
            'such as "tiles:0.06"'
        )
    return OptimizerCodec(None, True, compression.codec if compression else None)


def drop_auto_in_shared_memory(compression: Compression | None, comm: Communicator) -> Compression | None:
    """Returns `compression`, or None with a log message if it is "auto" and all ranks share memory.

    No codec saves time in shared memory.
    """
    if compression and isinstance(compression.codec, AutoCodec) and not is_networked(comm):
        compression.codec.announce(comm.rank, AVERAGING[0], "all ranks share memory")
        return None
    return compression


def hook_compression(codec: Any) -> Compression:
    """Returns the Compression for the DDP hook's `codec`. Raises InvalidArgument for None, momentum or clip_norm."""
    compression = optimizer_codec("compress_hook", codec, error_reset=False).compression
    if compression is None or compression.momentum or compression.clip_norm:
        raise InvalidArgument(
            f"state: codec is {codec!r}, wanted a codec, or a Compression without momentum and clip_norm: a hook sees "
            "one bucket at a time"
        )
    return compression


def hook_compression_or_none(codec: Any) -> Compression | None:
    return hook_compression(codec) if is_auto(codec) or named(codec) is not None else None


def shard_compression(caller: str, rank: int, argument: str, codec: Any) -> Compression | None:
    """Returns the Compression of ShardedOptimizer or FSDP2, whose codec must encode each chunk by itself."""
    got = f"{caller}: rank {rank} got {argument}={codec!r}"
    try:
        compression = compression_of(codec)
    except InvalidArgument as error:
        raise InvalidArgument(f"{caller}: rank {rank} got an invalid {argument}: {error}") from None
    if compression and not compression.codec.encodes_alone:
        raise InvalidArgument(
            f'{got}, wanted a codec that encodes an array by itself: any but PowerSGD and SharedScale, such as "int8"'
        )
    if compression and (compression.momentum or compression.clip_norm):
        raise InvalidArgument(f"{got}, wanted a Compression without momentum and clip_norm, which need whole gradients")
    return compression


def scatter_compression(caller: str, rank: int, codec: Any) -> Compression | None:
    """Returns the Compression for a reduce-scatter of gradients.

    With codec="auto" it has no error feedback, since the residual would be as large as the unsharded model.
    """
    return without_residual(caller, "auto") if is_auto(codec) else shard_compression(caller, rank, "codec", codec)


def replica_compression(caller: str, rank: int, codec: Any) -> Compression | None:
    """Returns the Compression for HSDP's all-reduce between replicas.

    Here codec="auto" keeps error feedback, since the residual is sharded.
    """
    if is_auto(codec):
        return Compression(AutoCodec(f"{caller}, between replicas"))
    return shard_compression(caller, rank, "replica_codec", codec)


def without_residual(caller: str, name: str) -> Compression:
    """Returns the Compression without error feedback that is closest to the codec `name`, such as PYCOLL_CODEC's.

    int8, int4 and "auto" round stochastically instead. Elias needs a residual, so int4 replaces it.
    """
    if is_auto(name):
        return Compression(AutoCodec(caller, is_stochastic=True), feedback=False)
    return Compression(STOCHASTIC.get("int4" if name.startswith("elias") else name) or named(name), feedback=False)


def check_keeps_weights(caller: str, rank: int, compression: Compression | None) -> None:
    """Raises InvalidArgument for a weight codec that does not preserve every element, such as a sparse codec."""
    if compression and not compression.codec.keeps_every_element:
        raise InvalidArgument(
            f"{caller}: rank {rank} got weight_codec={compression.codec!r}, wanted one that rounds every weight: Int8, "
            "Int4, Fp8, Cast or Identity"
        )


def block_of(compression: Compression | None) -> int:
    """Returns the number of elements that share a quantization scale, or 1 if the codec has no blocks.

    Parameters are aligned to this number. Otherwise a parameter with small values could share a scale with one with
    large values, and be rounded to zero.
    """
    return int(getattr(compression.codec, "block", 1)) if compression else 1
