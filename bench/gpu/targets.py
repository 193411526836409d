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
    "reduce": Target("reduce kernels, 1 GiB", "≥ 90 % of copy bandwidth", least=0.90),
    "quantize": Target("int8 and int4 with a residual, 1 GiB", "≥ 85 % of copy bandwidth", least=0.85),
    "top-k": Target("top-k of 1 %, 1 GiB", "≥ 70 % of copy bandwidth", least=0.70),
    "torch.topk": Target("top-k beside torch.topk with gather", "≥ 4 × as fast", least=4),
    "compiled": Target("int8 with a residual beside the same in torch.compile", "no slower", least=1),
    "step": Target("what elias:2, and SparseLoCo on average, add to a step of GPT-2 small", "≤ 3 ms", most=3),
    "lowrank": Target("what lowrank:0.25 adds to that step", "≤ 8 ms", most=8),
    "powersgd": Target("what torch's PowerSGD adds at the same rank", "≥ 2 × as much", least=2),
    "10 Gbit/s": Target('time to the dense loss with "auto" at 10 Gbit/s', "≥ 1.1 × as fast", least=1.1),
    "1 Gbit/s": Target('time to the dense loss with "auto" at 1 Gbit/s', "≥ 1.5 × as fast", least=1.5),
    "graph breaks": Target("graph breaks that a codec adds to plain DDP's", "none", most=0),
    "mpi4py, dense": Target("dense allreduce of 64 MiB over MPI beside mpi4py", "≥ 1.5 × as fast", least=1.5),
    "mpi4py, compressed": Target("the same with int8 and top-k", "≥ 3 × as fast", least=3),
    "one-shot": Target("one-shot allreduce of 8 KiB", "≤ 10 µs", most=10),
    "two-shot": Target("two-shot allreduce, 2 and 4 ranks on one GPU", "within 15 % of the HBM bound", least=1 / 1.15),
    "gloo": Target("allreduce of 64 MiB beside torch + Gloo on CUDA tensors", "≥ 20 × as fast", least=20),
    "staging": Target("staging of 64 MiB", "≥ 85 % of its slowest stage", least=0.85),
}
