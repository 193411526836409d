"""Creates codecs from their names, such as "int8" or "topk:0.01"."""

import re
from collections.abc import Callable
from decimal import Decimal
from functools import lru_cache
from typing import Any

from ..errors import InvalidArgument
from .base import Codec
from .codecs import Cast, Elias, Fp8, Identity, Int2, Int4, Int8, RandomK, SharedScale, Sign, TileTopK, TopK
from .powersgd import PowerSGD

# A row for each form of a name. Its function gets the text that stands in place of each word in capitals.
NAMES: dict[str, Callable[..., Codec]] = {
    "f32": Identity,
    "bf16": lambda: Cast("bf16"),
    "fp16": lambda: Cast("fp16"),
    "int8": Int8,
    "int4": Int4,
    "int2": Int2,
    "elias": Elias,
    "elias:BITS": lambda bits: Elias(float(bits)),
    "fp8": Fp8,
    "e5m2": lambda: Fp8("e5m2"),
    "sign": Sign,
    "shared": SharedScale,
    "topk:RATIO": lambda ratio: TopK(_parse_ratio(ratio)),
    "topk:RATIO+VALUES": lambda ratio, values: TopK(_parse_ratio(ratio), values=values),
    "tiles:RATIO": lambda ratio: TileTopK(_parse_ratio(ratio)),
    "tiles:RATIO+VALUES": lambda ratio, values: TileTopK(_parse_ratio(ratio), values=values),
    "randomk:RATIO": lambda ratio: RandomK(_parse_ratio(ratio)),
    "powersgd:RANK": lambda rank: PowerSGD(int(rank)),
    "lowrank:BITS": lambda bits: PowerSGD(bits=float(bits)),
}


def named(codec: Any) -> Any:
    """Returns the codec that a string names. Any other argument is returned unchanged."""
    return _cached_parse(codec) if isinstance(codec, str) else codec


def parse(text: str) -> Codec | None:
    """Creates a codec from its command-line name. Returns None for "none".

    "bf16", "fp16", "int8", "int4", "int2", "elias:2", "fp8", "e5m2", "sign", "shared", "topk:0.01",
    "topk:0.01+int8", "tiles:0.03", "tiles:0.03+int4", "randomk:0.01", "powersgd:4", "lowrank:0.5". Case and spaces do
    not matter, and "topk:1%" is "topk:0.01".
    """
    name, _, rest = re.sub(r"\s*([:+%])\s*", r"\1", " ".join(text.lower().split())).partition(":")
    if name == "none":
        return None
    number, _, values = rest.partition("+")
    arguments = [number, values] if values else [number] if rest else []
    try:
        for form, make in NAMES.items():
            form_name, *placeholders = re.split("[:+]", form)
            if form_name == name and len(placeholders) == len(arguments):
                return make(*arguments)
    except InvalidArgument:
        raise
    except ValueError:
        pass
    known = ", ".join(["none", *NAMES])
    raise InvalidArgument(f'codec is "{text}", wanted one of {known}')


def _parse_ratio(text: str) -> float:
    if not text.endswith("%"):
        return float(text)
    return float(Decimal(str(float(text[:-1]))) / 100)  # in binary, 0.7 / 100 is not 0.007


_cached_parse = lru_cache(parse)  # codecs never change, and a name may come with every call
