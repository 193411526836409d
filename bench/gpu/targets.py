"""What figures are compared with. A figure names its target; one that no figure names is unmeasured, and said to be."""

from dataclasses import dataclass

from .figures import Figure


@dataclass(frozen=True)
class Target:
    """least: of the figure's share. most: of its value. One of them is given."""

    what: str
    words: str
    least: float | None = None
    most: float | None = None

    def is_reached(self, figure: Figure) -> bool:
        if self.least is not None:
            return figure.share is not None and figure.share >= self.least
        return self.most is not None and figure.value <= self.most


TARGETS = {
    "reduce": Target("reduce kernels", "≥ 90 % of copy bandwidth", least=0.90),
    "encode": Target("int8 quantize and top-k encode, 2^28 elements", "≥ 85 % of copy bandwidth", least=0.85),
    "one-shot": Target("one-shot allreduce of 8 KiB", "≤ 10 µs", most=10),
    "two-shot": Target("two-shot allreduce, 2 and 4 ranks on one GPU", "within 15 % of the HBM bound", least=1 / 1.15),
    "gloo": Target("allreduce of 64 MiB beside torch + Gloo on CUDA tensors", "≥ 20 × as fast", least=20),
    "staging": Target("staging of 64 MiB", "≥ 85 % of its slowest stage", least=0.85),
}
