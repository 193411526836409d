"""All codecs except PowerSGD. Each checks its parameters, and creates the core's encoder from them."""

from dataclasses import dataclass, field, replace
from typing import Any

from .. import _core
from ..base.arguments import check_name, check_number, check_whole
from ..errors import InvalidArgument
from .base import U32, U64, Codec
from .schedule import Schedule


@dataclass(frozen=True)
class Identity(Codec):
    """Uncompressed float32, summed in rank order: the baseline for the other codecs."""

    core: _core.Encoder = field(init=False, repr=False, compare=False)

    keeps_every_element = True
    is_lossless = True

    def __post_init__(self) -> None:
        _set_core(self, _core.Encoder.blocks("f32", 256, False, 0))


@dataclass(frozen=True)
class Cast(Codec):
    """Half precision: 2 bytes per element, rounded to nearest even. to: "bf16" or "fp16"."""

    to: str = "bf16"
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    keeps_every_element = True

    def __post_init__(self) -> None:
        _set_core(
            self, _core.Encoder.blocks(_HALF_FORMATS[check_name("Cast", "to", self.to, _HALF_FORMATS)], 256, False, 0)
        )


@dataclass(frozen=True)
class Int8(Codec):
    """8-bit integers with one float32 scale (largest magnitude / 127) per `block` elements: 1.02 bytes per element.

    block: a power of two, 32 to 4096.
    rounding: "nearest" (ties to even) or "stochastic".
    seed: seeds stochastic rounding (Philox), together with the step and the element's index.
    """

    block: int = 256
    rounding: str = "nearest"
    seed: int = 0
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    keeps_every_element = True

    def __post_init__(self) -> None:
        _set_core(self, _integer_encoder("Int8", "int8", self.block, self.rounding, self.seed))


@dataclass(frozen=True)
class Int4(Codec):
    """4-bit integers, -7 to 7, with one float32 scale (largest magnitude / 7) per block: 0.53 bytes per element.

    Parameters as in Int8.
    """

    block: int = 128
    rounding: str = "nearest"
    seed: int = 0
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    keeps_every_element = True

    def __post_init__(self) -> None:
        _set_core(self, _integer_encoder("Int4", "int4", self.block, self.rounding, self.seed))


@dataclass(frozen=True)
class Int2(Codec):
    """Two bits per element, its sign and which of its block's two magnitudes it has: 0.28 bytes per element.

    A block's magnitudes are split into two classes at their root mean square, and each class decodes to its mean. Like
    Sign, it needs error feedback.
    block: a power of two, 32 to 4096.
    """

    block: int = 128
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        _set_core(self, _core.Encoder.int2(_checked_block_size("Int2", self.block)))


@dataclass(frozen=True)
class Elias(Codec):
    """Uniform quantization with a variable-length code: small elements become zeros, and large ones take more bits.

    Each block of 4096 elements uses the smallest quantization step whose code fits the payload. It is meant for
    gradients, and needs error feedback.

    bits: the payload's bits per element, 0.5 to 4. Below 2, DistributedOptimizer and the DDP hook first rotate each
        matrix (an orthogonal transform), which makes most of its elements small.
    """

    bits: float = 2.0
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        check_number("Elias", "bits", self.bits, least=0.5, most=4)
        _set_core(self, _core.Encoder.elias(self.bits))

    @property
    def wants_rotation(self) -> bool:  # type: ignore[override]
        """True if `bits` is below 2, where rotating a matrix before encoding reduces the error."""
        return self.bits < 2


@dataclass(frozen=True)
class Fp8(Codec):
    """8-bit floats of the Open Compute Project with one float32 scale per block. format: "e4m3" or "e5m2"."""

    format: str = "e4m3"
    block: int = 128
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    keeps_every_element = True

    def __post_init__(self) -> None:
        format = check_name("Fp8", "format", self.format, ("e4m3", "e5m2"))
        _set_core(self, _core.Encoder.blocks(format, _checked_block_size("Fp8", self.block), False, 0))


@dataclass(frozen=True)
class Sign(Codec):
    """One bit per element, its sign, times the block's mean magnitude (1-bit SGD, Seide et al. 2014)."""

    block: int = 256
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    is_sign_only = True

    def __post_init__(self) -> None:
        _set_core(self, _core.Encoder.blocks("bit", _checked_block_size("Sign", self.block), False, 0))


@dataclass(frozen=True)
class TopK(Codec):
    """Sends the elements of largest magnitude, with a 2-byte index each; the rest stay in the feedback's residual.

    ratio: fraction of the elements, above 0 and at most 1, or a schedule (pycoll.Warmup); or k: their number.
    exact: selects exactly that many, with ties going to the lower index; otherwise nearly that many, which is faster.
    values: "fp32", "bf16", "fp16", "int8" or "int4" (with one scale per 256 or 128 values).
    """

    ratio: float | Schedule = 0.0
    k: int = 0
    exact: bool = False
    values: str = "fp32"

    is_sparse = True

    def __post_init__(self) -> None:
        if self.scheduled() and self.k:
            raise InvalidArgument(f"TopK: wanted either a ratio or k, got a schedule and k {self.k}")
        _ = self.at(0).core  # raises here

    @property
    def core(self) -> _core.Encoder:  # type: ignore[override]
        """The encoder in the compiled core. If the ratio follows a schedule, use at(step).core instead."""
        ratio, k = _checked_sparsity("TopK", _constant_ratio("TopK", self.ratio), self.k)
        values = _VALUE_FORMATS[check_name("TopK", "values", self.values, _VALUE_FORMATS)]
        return _core.Encoder.topk(ratio, k, bool(self.exact), values)

    def at(self, step: int) -> TopK:
        """Returns the codec to use at `step` if the ratio follows a schedule."""
        return TopK(self.ratio.at(step), 0, self.exact, self.values) if isinstance(self.ratio, Schedule) else self

    def scheduled(self) -> bool:
        """True if the ratio follows a schedule."""
        return isinstance(self.ratio, Schedule)


@dataclass(frozen=True)
class TileTopK(Codec):
    """Top-k within each tile of consecutive elements, as in SparseLoCo (Sarfi et al., arXiv 2508.15706).

    A selected element takes the bits of its value, and at most 2 + log2(1 / ratio) bits for its position. Zeros are
    never sent. An allreduce keeps the elements that any rank has selected, and sends dense sums instead if they are
    smaller, as from 116 ranks on at a ratio of 3 %. A shorter last tile sends proportionally fewer elements, but at
    least one.

    ratio: fraction of a tile's elements, above 0 and at most 1, or a schedule (pycoll.Warmup); or k: their number.
    tile: consecutive elements that are encoded together; a power of two, 64 to 4096.
    values: "int2" (a sign, and one of two magnitudes per tile), "int4" or "int8" (one scale per tile), "bf16", "fp32".
    """

    ratio: float | Schedule = 0.0
    tile: int = 4096
    values: str = "int2"
    k: int = 0

    is_sparse = True

    def __post_init__(self) -> None:
        if self.scheduled() and self.k:
            raise InvalidArgument(f"TileTopK: wanted either a ratio or k, got a schedule and k {self.k}")
        _ = self.at(0).core  # raises here

    @property
    def core(self) -> _core.Encoder:  # type: ignore[override]
        """The encoder in the compiled core. If the ratio follows a schedule, use at(step).core instead."""
        ratio, k = _checked_sparsity("TileTopK", _constant_ratio("TileTopK", self.ratio), self.k)
        width = _VALUE_BITS[check_name("TileTopK", "values", self.values, _VALUE_BITS)]
        return _core.Encoder.tiles(ratio, k, check_whole("TileTopK", "tile", self.tile, 1, U32), width)

    def at(self, step: int) -> TileTopK:
        """Returns the codec to use at `step` if the ratio follows a schedule."""
        return replace(self, ratio=self.ratio.at(step)) if isinstance(self.ratio, Schedule) else self

    def scheduled(self) -> bool:
        """True if the ratio follows a schedule."""
        return isinstance(self.ratio, Schedule)


@dataclass(frozen=True)
class RandomK(Codec):
    """Sends random elements. All ranks pick the same ones from seed and step, so no indices are sent.

    The ranks' payloads are summed like dense arrays.

    ratio, or k: as in TopK.
    """

    ratio: float = 0.0
    k: int = 0
    seed: int = 0
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    is_sparse = True
    is_summable = True

    def __post_init__(self) -> None:
        ratio, k = _checked_sparsity("RandomK", self.ratio, self.k)
        _set_core(self, _core.Encoder.randomk(ratio, k, check_whole("RandomK", "seed", self.seed, 0, U64)))


@dataclass(frozen=True)
class SharedScale(Codec):
    """8-bit or 16-bit integers with scales shared by all ranks, so their sum is exact and independent of order.

    bits: the width of the sum; with P ranks, each rank's largest magnitude gets (2^(bits-1) - 1) // P levels.
    block: elements that share a scale.
    """

    bits: int = 16
    block: int = 256
    core: _core.Encoder = field(init=False, repr=False, compare=False)

    encodes_alone = False
    keeps_every_element = True
    is_summable = True

    def __post_init__(self) -> None:
        bits = check_whole("SharedScale", "bits", self.bits, 1, 64)
        _set_core(self, _core.Encoder.shared_scale(bits, _checked_block_size("SharedScale", self.block)))


def Chain(sparse: TopK, values: Codec) -> TopK:
    """Returns a TopK whose values are encoded by `values` (Int8, Int4 or Cast), as in Chain(TopK(0.01), Int8()).

    Each block of 256 (Int8) or 128 (Int4) values shares one scale. Values are rounded to nearest.
    """
    if not isinstance(sparse, TopK):
        raise InvalidArgument(f"Chain: the first codec is {sparse!r}, wanted a TopK")
    names = {Int8(): "int8", Int4(): "int4", Cast("bf16"): "bf16", Cast("fp16"): "fp16"}
    if not isinstance(values, Codec) or values not in names:
        raise InvalidArgument(f"Chain: the second codec is {values!r}, wanted Int8(), Int4() or Cast()")
    return TopK(sparse.ratio, sparse.k, sparse.exact, names[values])


# These map the public names of formats to the core's.
_HALF_FORMATS = {"bf16": "bf16", "fp16": "f16"}
_VALUE_FORMATS = {"fp32": "f32", "int8": "int8", "int4": "int4", **_HALF_FORMATS}
_VALUE_BITS = {"int2": 2, "int4": 4, "int8": 8, "bf16": 16, "fp32": 32}  # bits of a value in TileTopK


def _set_core(codec: Codec, core: _core.Encoder) -> None:
    object.__setattr__(codec, "core", core)


def _checked_block_size(codec: str, block_size: Any) -> int:
    return check_whole(codec, "block", block_size, 1, U32)


def _constant_ratio(codec: str, ratio: float | Schedule) -> float:
    if isinstance(ratio, Schedule):
        raise InvalidArgument(
            f"{codec}: its ratio follows a schedule; give it to DistributedOptimizer, or call at(step)"
        )
    return ratio


def _checked_sparsity(codec: str, ratio: Any, k: Any) -> tuple[float, int]:
    """Checks and returns `ratio` and `k`. 0 means not given; the core requires exactly one of them."""
    return check_number(codec, "ratio", ratio, least=0, most=1), check_whole(codec, "k", k, 0, U64)


def _integer_encoder(codec: str, format: str, block: Any, rounding: Any, seed: Any) -> _core.Encoder:
    stochastic = check_name(codec, "rounding", rounding, ("nearest", "stochastic")) == "stochastic"
    return _core.Encoder.blocks(
        format, _checked_block_size(codec, block), stochastic, check_whole(codec, "seed", seed, 0, U64)
    )
