"""What the argument `codec` means to each front end. All functions raise InvalidArgument for what it cannot use."""

from typing import Any, NamedTuple

from ...codec import Codec
from ...codec.parse import named
from ...comm import Communicator
from ...errors import InvalidArgument
from .auto.auto_codec import STOCHASTIC, AutoCodec, is_auto, is_networked
from .auto.candidates import AVERAGING
from .compression import Compression


def compression_of(codec: Any) -> Compression | None:
    """Of a codec, its name, a Compression, or None."""
    codec = named(codec)
    if codec is None or isinstance(codec, Compression):
        return codec
    if not isinstance(codec, Codec):
        raise InvalidArgument(
            f"codec is {codec!r}, wanted one of pycoll.codec, pycoll.Int8() for example, or a pycoll.Compression"
        )
    return Compression(codec)


class OptimizerCodec(NamedTuple):
    """compression: is for gradients. always_resets: every step takes error reset, which sends with `reset_codec`."""

    compression: Compression | None
    always_resets: bool = False
    reset_codec: Codec | None = None


def optimizer_codec(caller: str, codec: Any, *, error_reset: bool) -> OptimizerCodec:
    """Of a DistributedOptimizer, for torch or for Keras."""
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
    """None for "auto" where all ranks share memory, so that no codec can pay. The user is told."""
    if compression and isinstance(compression.codec, AutoCodec) and not is_networked(comm):
        compression.codec.announce(comm.rank, AVERAGING[0], "all ranks share memory")
        return None
    return compression


def hook_compression(codec: Any) -> Compression:
    """Of the DDP hook, where None is refused."""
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
    """Of ShardedOptimizer and FSDP2, whose chunks must be able to travel by it."""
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
    """Of a reduce-scatter. Its residual would be as large as the whole model, so "auto" has none."""
    return without_residual(caller, "auto") if is_auto(codec) else shard_compression(caller, rank, "codec", codec)


def replica_compression(caller: str, rank: int, codec: Any) -> Compression | None:
    """Of HSDP's all-reduce, whose residual is sharded."""
    if is_auto(codec):
        return Compression(AutoCodec(f"{caller}, between replicas"))
    return shard_compression(caller, rank, "replica_codec", codec)


def without_residual(caller: str, name: str) -> Compression:
    """What comes closest to the codec that PYCOLL_CODEC names. Elias cannot do without a residual."""
    if is_auto(name):
        return Compression(AutoCodec(caller, is_stochastic=True), feedback=False)
    return Compression(STOCHASTIC.get("int4" if name.startswith("elias") else name) or named(name), feedback=False)


def check_keeps_weights(caller: str, rank: int, compression: Compression | None) -> None:
    """Raises InvalidArgument for a codec that would leave nothing of most weights."""
    if compression and not compression.codec.keeps_every_element:
        raise InvalidArgument(
            f"{caller}: rank {rank} got weight_codec={compression.codec!r}, wanted one that rounds every weight: Int8, "
            "Int4, Fp8, Cast or Identity"
        )


def block_of(compression: Compression | None) -> int:
    """Elements that share a scale. Parameters begin at multiples of it, or a large one would round a small one away."""
    return int(getattr(compression.codec, "block", 1)) if compression else 1
