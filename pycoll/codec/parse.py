"""Codecs by the names that command lines take."""

from __future__ import annotations

import re
from decimal import Decimal
from functools import lru_cache
from typing import Any

from ..errors import InvalidArgument
from .base import Codec
from .codecs import Cast, Fp8, Identity, Int2, Int4, Int8, RandomK, SharedScale, Sign, TileTopK, TopK
from .powersgd import PowerSGD


def named(codec: Any) -> Any:
    """What an argument `codec` means: a name is parsed, all else stays as it is."""
    return _parsed(codec) if isinstance(codec, str) else codec


def parse(text: str) -> Codec | None:
    """Creates a codec from its command-line name. Returns None for "none".

    "bf16", "fp16", "int8", "int4", "int2", "fp8", "e5m2", "sign", "shared", "topk:0.01", "topk:0.01+int8",
    "tiles:0.03", "tiles:0.03+int4", "randomk:0.01", "powersgd:4". Case and spaces do not matter, and "topk:1%" is
    "topk:0.01".
    """
    name, _, sparsity = re.sub(r"\s*([:+%])\s*", r"\1", " ".join(text.lower().split())).partition(":")
    if name == "none":
        return None
    plain: dict[str, Codec] = {"f32": Identity(), "bf16": Cast("bf16"), "fp16": Cast("fp16"), "int8": Int8()}
    plain |= {"int4": Int4(), "int2": Int2(), "fp8": Fp8(), "e5m2": Fp8("e5m2"), "sign": Sign()}
    plain |= {"shared": SharedScale()}
    if name in plain and not sparsity:
        return plain[name]
    number, _, values = sparsity.partition("+")
    try:
        if name == "topk":
            return TopK(_ratio(number), values=values or "fp32")
        if name == "tiles":
            return TileTopK(_ratio(number), values=values or "int2")
        if name == "randomk" and not values:
            return RandomK(_ratio(number))
        if name == "powersgd" and not values:
            return PowerSGD(int(number))
    except InvalidArgument:
        raise
    except ValueError:
        pass
    sparse = ["topk:RATIO", "topk:RATIO+int8", "tiles:RATIO", "tiles:RATIO+int4", "randomk:RATIO"]
    known = ", ".join(["none", *plain, *sparse, "powersgd:RANK"])
    raise InvalidArgument(f'codec is "{text}", wanted one of {known}')


def _ratio(text: str) -> float:
    if not text.endswith("%"):
        return float(text)
    return float(Decimal(str(float(text[:-1]))) / 100)  # in binary, 0.7 / 100 is not 0.007


_parsed = lru_cache(parse)  # codecs never change, and a name may come with every call
