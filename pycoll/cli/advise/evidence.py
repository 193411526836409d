"""The loss of quality from compression in the training benchmarks, as the table of `pycoll advise` shows it."""

from typing import Any, NamedTuple

from ...codec import Codec, parse

EVERY_STEP = "DistributedOptimizer"  # Other methods are local ones.
RECIPE = {"sync_every": 8, "codec": "tiles:0.06"}  # SparseLoCo's defaults
TOLERANCE = 2.0  # the highest price at which a method still keeps the quality of dense training


class Result(NamedTuple):
    """The result of one method in a training benchmark.

    method, settings: the name of a pycoll class, and its arguments.
    ratio: how many times fewer bytes the method sent than dense float32.
    price: the loss of quality, in per cent of the final metric of dense training. None means not measured.
    caveat: a warning about the method's results on other tasks.
    """

    method: str
    settings: dict[str, Any]
    ratio: float | None
    price: float | None
    caveat: str = ""

    @property
    def name(self) -> str:
        if self.method == EVERY_STEP:
            return self.settings["codec"]
        return f"{self.method}({', '.join(f'{name}={value!r}' for name, value in self.settings.items())})"


class Benchmark(NamedTuple):
    """A training benchmark and its results.

    measure: the quality metric that Result.price refers to.
    sign: 1 if a higher value of that metric is worse, else -1.
    page: the documentation page that describes the benchmark.
    """

    optimizer: str
    task: str
    measure: str
    sign: int
    page: str
    results: tuple[Result, ...]

    def name_of(self, codec: Codec) -> str:
        """Returns the name of the result that averages every step's gradients with this codec, or ""."""
        names = (each.name for each in self.results if each.method == EVERY_STEP)
        return next((name for name in names if parse(name) == codec), "")

    def result(self, name: str) -> Result:
        return next((each for each in self.results if each.name == name), Result("", {}, None, None))

    def words_for(self, price: float | None) -> str:
        """Formats a loss of quality (Result.price) as the signed change of the metric, such as "+6.8 %"."""
        return "not measured" if price is None else f"{self.sign * price + 0.0:+.1f} %"


_SPARSELOCO_CAVEAT = (
    "On twelve tasks it cost up to 5.0 % of a language model's loss, and up to 23 % of a classifier's loss or 4.2 "
    "points of its accuracy (docs/performance/training.md). For non-IID data, prefer sync_every=5 or a codec in every "
    "step; for a model that converges within a few steps, prefer LocalSGD."
)

LANGUAGE_MODEL = Benchmark(
    "AdamW",
    "a small GPT",
    "held-out loss",
    1,
    "docs/performance/training.md",
    (
        Result(EVERY_STEP, {"codec": "int8"}, 3.8, -0.3),
        Result(EVERY_STEP, {"codec": "int4"}, 7.1, 0.2),
        Result(EVERY_STEP, {"codec": "elias:3"}, 9.8, 0.4),
        Result(EVERY_STEP, {"codec": "elias:2"}, 14.1, 1.6),
        Result(EVERY_STEP, {"codec": "topk:0.01"}, 41, 49.2),
        Result(EVERY_STEP, {"codec": "powersgd:4"}, 11.3, 7.9),
        Result("DiLoCo", {"sync_every": 30, "codec": "int4"}, 223, 10.8),
        Result("SparseLoCo", RECIPE, 216, -0.4, _SPARSELOCO_CAVEAT),
    ),
)

CLASSIFIER = Benchmark(
    "SGD",
    "a small CNN on Fashion-MNIST",
    "test accuracy",
    -1,
    "docs/performance/training.md",
    (
        Result(EVERY_STEP, {"codec": "int8"}, 3.5, 0.1),
        Result(EVERY_STEP, {"codec": "int4"}, 6.0, 0.0),
        Result(EVERY_STEP, {"codec": "elias:3"}, 7.8, 0.1),
        Result(EVERY_STEP, {"codec": "elias:2"}, 10.2, 0.2),
    ),
)


def benchmark_for(optimizer: str) -> Benchmark:
    """Returns the training benchmark whose quality results apply to the named optimizer.

    Every optimizer except SGD gets AdamW's benchmark, since it may be as sensitive to compression as AdamW.
    """
    return CLASSIFIER if optimizer.strip().lower() == "sgd" else LANGUAGE_MODEL


def local_methods() -> list[Result]:
    """Returns the benchmark results, with their settings, of the local-update methods (DiLoCo, SparseLoCo)."""
    return [each for each in LANGUAGE_MODEL.results if each.method != EVERY_STEP]


def keeps_quality(price: float | None) -> bool:
    return price is not None and price <= TOLERANCE
