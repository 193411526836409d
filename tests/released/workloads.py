"""The programs whose data the samples hold. The samples of earlier releases depend on every number here.

Each runs on 2 ranks, or 4 for sites, saves after the steps BEFORE, and notes where the steps AFTER lead.
"""

import os
from collections.abc import Callable, Iterable
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
import torch._dynamo  # A process's first optimizer imports it, for seconds: once for all forks.
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor

import pycoll
import pycoll.torch
from pycoll import federated, gossip

# A process's first square root in torch can be inexact if two threads take it at once, as Adam on two ranks would.
torch.ones(1).sqrt()

BEFORE, AFTER = range(5), range(5, 9)
TOPK = pycoll.TopK(0.05)
ELIAS, ROTATED = (pycoll.Compression(name, intra_node=True) for name in ("elias:2", "elias:1"))
CODECS = {
    "identity": pycoll.Identity(),
    "bf16": pycoll.Cast("bf16"),
    "fp16": pycoll.Cast("fp16"),
    "int8": pycoll.Int8(),
    "int8-stochastic": pycoll.Int8(64, "stochastic", 7),
    "int4": pycoll.Int4(),
    "e4m3": pycoll.Fp8(),
    "e5m2": pycoll.Fp8("e5m2"),
    "sign": pycoll.Sign(),
    "topk": TOPK,
    "topk-int8": pycoll.Chain(TOPK, pycoll.Int8()),
    "randomk": pycoll.RandomK(0.05),
    "int2": pycoll.Int2(),
    "elias": pycoll.Elias(),
    "elias-grouped": pycoll.Elias(0.75),
    "tiles": pycoll.TileTopK(0.05, tile=128),
    "tiles-bitmap-int4": pycoll.TileTopK(0.3, tile=128, values="int4"),
    **{f"tiles-{values}": pycoll.TileTopK(0.05, 64, values) for values in ("int2", "int4", "int8", "bf16", "fp32")},
}
METHOD = federated.Method(sample=federated.Uniform(3), optimizer=federated.FedAdam(lr=0.02))
#: What a saved configuration may hold.
OBJECTS = CODECS | {
    "powersgd": pycoll.PowerSGD(2),
    "lowrank": pycoll.PowerSGD(bits=0.5, seed=3),
    "warmup": pycoll.Warmup(0.01, steps=100),
    "compression": pycoll.Compression(TOPK),
    "method": METHOD,
    "bounded-method": federated.Method(privacy=federated.Local(1.0, 4.0), max_norm=2.0, max_samples=100),
    "party": federated.Party("sample-host:7841", "a", "a.state", budget=8.0, least_noise=1.0),
    "topology": gossip.Ring(),
    "report": federated.Report(1, [0, 2]),
    "error": pycoll.PeerFailed("rank 1 died", 1, "node1", "allreduce"),
}
LINES = ["a b a", "café 東京 b", "007 a", 'tab\tand "quote" back\\slash']
OUTPUTS = ("tsv", "jsonl", "parquet")


def numbers(count: int, seed: int) -> np.ndarray:
    """Between -1 and 1, and the same with every machine and NumPy."""
    return ((np.arange(1, count + 1) * (7919 + 104729 * seed) % 65537) / 32768 - 1).astype(np.float32)


class Model(torch.nn.Module):
    """Has no matrix product, whose rounding depends on the machine. Its weight is just large enough for a codec.

    name: of the sample. The factors of lowrank need a larger matrix.
    """

    def __init__(self, name: str = "") -> None:
        super().__init__()
        rows, columns = (64, 72) if name.endswith("lowrank") else (32, 32)
        self.weight = torch.nn.Parameter(torch.from_numpy(numbers(rows * columns, 1)).view(rows, columns))
        self.bias = torch.nn.Parameter(torch.from_numpy(numbers(8, 2)))

    def forward(self, seed: int) -> torch.Tensor:
        return sum((p.view(-1) - torch.from_numpy(numbers(p.numel(), seed))).square().sum() for p in self.parameters())


class Optimizer(NamedTuple):
    cls: Any
    options: dict[str, Any]
    inner: Callable[..., torch.optim.Optimizer] = torch.optim.SGD


def _heavy_ball(parameters: Any, lr: float) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=lr, momentum=0.9)


class _Descent(torch.optim.Optimizer):
    """SparseLoCo treats it as it treats Adam, whose nearly equal steps would let rounding decide the top-k."""

    def __init__(self, parameters: Any, lr: float) -> None:
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self) -> None:
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad * self.param_groups[0]["lr"])


OPTIMIZERS = {
    "distributed": Optimizer(pycoll.DistributedOptimizer, {}, _heavy_ball),
    "distributed-topk": Optimizer(pycoll.DistributedOptimizer, {"codec": TOPK}, _heavy_ball),
    "distributed-momentum": Optimizer(pycoll.DistributedOptimizer, {"codec": pycoll.Compression(TOPK, momentum=0.9)}),
    "sharded": Optimizer(pycoll.ShardedOptimizer, {}, torch.optim.Adam),
    "localsgd": Optimizer(pycoll.LocalSGD, {"sync_every": 3}),
    "diloco": Optimizer(pycoll.DiLoCo, {"sync_every": 4, "fragments": 2, "delay": 1, "codec": pycoll.Int4()}),
    "sparseloco": Optimizer(pycoll.SparseLoCo, {"sync_every": 4, "delay": 2, "codec": "tiles:0.25"}),
    "gossip-optimizer": Optimizer(gossip.GossipOptimizer, {"codec": TOPK, "gamma": 0.3, "overlap": True}),
    "parameter-server": Optimizer(pycoll.PSOptimizer, {"codec": TOPK}, _heavy_ball),
    "distributed-powersgd": Optimizer(pycoll.DistributedOptimizer, {"codec": pycoll.PowerSGD(2)}),
    "sharded-codecs": Optimizer(pycoll.ShardedOptimizer, {"codec": "int4", "weight_codec": "int8"}, _heavy_ball),
    "sparseloco-fragments": Optimizer(
        pycoll.SparseLoCo, {"sync_every": 3, "delay": 2, "fragments": 2, "orthogonal_gain": None}
    ),
    "sparseloco-not-sgd": Optimizer(pycoll.SparseLoCo, {"sync_every": 4}, _Descent),
    "diloco-frozen": Optimizer(pycoll.DiLoCo, {"sync_every": 3, "codec": pycoll.Int4()}),
    "distributed-error-reset": Optimizer(pycoll.DistributedOptimizer, {"error_reset": True}, _heavy_ball),
    "distributed-auto": Optimizer(pycoll.DistributedOptimizer, {"codec": "auto", "on_failure": "continue"}),
    "distributed-auto-int8": Optimizer(pycoll.DistributedOptimizer, {"codec": "auto", "on_failure": "continue"}),
    "distributed-auto-reset": Optimizer(pycoll.DistributedOptimizer, {"codec": "auto", "on_failure": "continue"}),
    "distributed-elias": Optimizer(pycoll.DistributedOptimizer, {"codec": ELIAS}, _heavy_ball),
    "distributed-rotated": Optimizer(pycoll.DistributedOptimizer, {"codec": ROTATED}, _heavy_ball),
    "distributed-auto-elias": Optimizer(pycoll.DistributedOptimizer, {"codec": "auto", "on_failure": "continue"}),
    "sharded-auto": Optimizer(pycoll.ShardedOptimizer, {"codec": "auto", "on_failure": "continue"}),
    "sharded-elias": Optimizer(pycoll.ShardedOptimizer, {"codec": ELIAS}),
    "distributed-scaled": Optimizer(pycoll.DistributedOptimizer, {"codec": ELIAS}),
    "distributed-lowrank": Optimizer(pycoll.DistributedOptimizer, {"codec": "lowrank:0.5"}),
}
HOOKS = {"hook": TOPK, "hook-auto": "auto", "hook-elias": ELIAS, "hook-rotated": ROTATED, "hook-auto-elias": "auto"}
HOOKS |= {"hook-scaled": ELIAS, "hook-lowrank": "lowrank:0.5"}
#: What "auto" was made to choose. A resumed run chooses anew after its first step, so only that step is compared.
CHOSEN = {
    "distributed-auto-int8": ("int8", False),
    "distributed-auto-reset": ("tiles:0.06", True),
    "hook-auto": ("int4", False),
    "distributed-auto-elias": ("elias:2", False),
    "hook-auto-elias": ("elias:2", False),
    "sharded-auto": ("int4", False),
    "fsdp-auto": ("int8", False),
    "hsdp-auto": ("elias:3", False),
    "hsdp-auto-sites": ("int4", False),
}
FSDP = {"fsdp": {}, "hsdp": {}, "fsdp-auto": {"codec": "auto"}, "hsdp-auto": {"codec": "auto"}}
FSDP |= {"fsdp-elias": {"codec": "elias:2"}}
TRAININGS = (*OPTIMIZERS, *HOOKS, *FSDP)
SITES = ("sparseloco-sites", "hsdp-sites", "hsdp-auto-sites")  # These run on 2 sites of 2 ranks.

#: By folder and name, the samples that were saved under an older training rule, and go on by today's. They must end
#: within this share of the way that the saving run went. A comment has the measured share, and that without residuals.
OLDER_RULE = {
    ("3037211", "distributed-elias"): 0.204,  # 0.189, 0.218
    ("3037211", "hook-elias"): 0.255,  # 0.239, 0.269
    ("3037211", "distributed-auto-elias"): 0.51,  # 0.475, 0.550
    ("3037211", "hook-auto-elias"): 0.51,  # 0.475, 0.550
    ("b149c74", "distributed-lowrank"): 0.58,  # 0.446, 0.734
    ("b149c74", "hook-lowrank"): 0.58,  # 0.446, 0.734
    ("b149c74", "trainer-lowrank"): 0.33,  # 0.199, 0.474
    ("3fc34d1", "sparseloco-not-sgd"): 0.85,  # 0.780, 0.918
    ("3fc34d1", "sparseloco-sites"): 0.53,  # 0.389, 0.685
    # These steps end before the residuals arrive, so only the comparison of arrays would miss them.
    **{(folder, "sparseloco"): 0.5 for folder in ("3fc34d1", "state-4")},  # 0.492
    **{(folder, "sparseloco"): 0.92 for folder in ("479b7b6", "sparseloco")},  # 0.907
}


def assert_goes_on(folder: Path, name: str, start: torch.Tensor, got: torch.Tensor, wanted: torch.Tensor) -> None:
    """The parameters when the sample was saved, after the steps AFTER, and those of the saving run after them."""
    if share := OLDER_RULE.get((folder.name, name)):
        off = float((got - wanted).norm() / (start - wanted).norm())
        assert off <= share, f"{name} of {folder.name} ends {off:.1%} of the saving run's way from that run"
        return
    # Newton-Schulz iterations amplify the rounding of matrix products, which differs between CPU vendors.
    atol = 1e-4 if name.startswith("sparseloco") else 1e-6
    np.testing.assert_allclose(got, wanted, rtol=1e-5, atol=atol, err_msg=f"{name} of {folder.name}")


class Training:
    """One of TRAININGS or SITES. `keeper` has the state. All but OPTIMIZERS need `start_torch_group` first."""

    def __init__(self, name: str, comm: pycoll.Communicator, parameters: torch.Tensor | None = None) -> None:
        self.rank, self.model = comm.rank, Model(name)
        self._after = AFTER[:1] if name in CHOSEN else AFTER
        self._scaler = torch.amp.GradScaler("cpu", 1024.0, enabled=name.endswith("-scaled"))
        self._put(parameters)
        if name in (*FSDP, *SITES):
            shape, names = ((comm.size,), None) if "fsdp" in name else ((2, comm.size // 2), ("site", "shard"))
            mesh = dist.device_mesh.init_device_mesh("cpu", shape, mesh_dim_names=names)
            self.module = fully_shard(self.model, mesh=mesh["shard"] if name == "sparseloco-sites" else mesh)
            self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05)
            if name == "sparseloco-sites":
                named = self.model.named_parameters()
                self.keeper = self.optimizer = pycoll.SparseLoCo(self.optimizer, named, mesh["site"], sync_every=4)
                self._put(parameters)  # Wrapping gave every site those of site 0.
            else:
                self.keeper = pycoll.torch.compress_fsdp(self.model, **FSDP[name.removesuffix("-sites")])
            return
        if name in HOOKS:
            self.module = torch.nn.parallel.DistributedDataParallel(self.model)
            self.keeper = pycoll.torch.state(codec=HOOKS[name], named_parameters=self.model.named_parameters())
            self.module.register_comm_hook(self.keeper, pycoll.torch.compress_hook)
            self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05)
        else:
            cls, options, inner = OPTIMIZERS[name]
            self.module = self.model
            self.optimizer = cls(
                inner(self.model.parameters(), lr=0.05), self.model.named_parameters(), comm, **options
            )
            self.keeper = self.optimizer
            self.model.bias.requires_grad_(name != "diloco-frozen")
        self._put(parameters)  # Wrapping gave every rank those of rank 0.

    def _put(self, parameters: torch.Tensor | None) -> None:
        if parameters is not None:
            state = {"weight": parameters[:-8].view(self.model.weight.shape), "bias": parameters[-8:]}
            if mesh := getattr(self.model.weight, "device_mesh", None):
                state = {name: distribute_tensor(whole, mesh, [Shard(0)]) for name, whole in state.items()}
            self.model.load_state_dict(state)

    def run(self, steps: Iterable[int]) -> torch.Tensor:
        """Returns the parameters after these steps."""
        for step in steps:
            self.optimizer.zero_grad()
            self._scaler.scale(self.module(10 + 2 * step + self.rank)).backward()
            self._scaler.step(self.optimizer)
            self._scaler.update()
        whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in self.model.parameters()]
        return torch.nn.utils.parameters_to_vector(whole).detach()

    def finish(self) -> torch.Tensor:
        """Returns every fourth parameter after the steps AFTER, which keeps the files small."""
        later = self.run(self._after)[::4].clone()
        if not isinstance(self.keeper, pycoll.torch.HookState):
            self.keeper.close()
        return later


def start_torch_group(comm: pycoll.Communicator, scratch: Path) -> None:
    dist.init_process_group("pycoll", f"file://{scratch}/store", rank=comm.rank, world_size=comm.size)


class Clients:
    def __len__(self) -> int:
        return 4

    def parameters(self) -> np.ndarray:
        return numbers(64, 1)

    def samples(self, client: int) -> int:
        return client + 1

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        return parameters + np.float32(0.25) * (numbers(64, 3 + client + round) - parameters)


def federation(comm: pycoll.Communicator) -> federated.Federation:
    return federated.Federation(Clients(), METHOD, comm)


def mixer(comm: pycoll.Communicator) -> gossip.Gossip:
    return gossip.Gossip(gossip.Ring(), comm, codec=TOPK, gamma=0.3)


def batches(comm: pycoll.Communicator) -> pycoll.data.Batches:
    return pycoll.data.Batches(50, 8, comm, seed=3)


def snapshot(training: Training, comm: pycoll.Communicator, folder: Path) -> pycoll.Snapshot:
    return pycoll.Snapshot(training.module, training.optimizer, pycoll.data.Batches(50, 8, comm), folder)


KEY = bytes(range(32))  # of the encrypted samples


def encrypted_snapshot(model: torch.nn.Module, comm: pycoll.Communicator, folder: Path) -> pycoll.Snapshot:
    return pycoll.Snapshot(model, directory=folder / "snapshots", comm=comm, encrypt=KEY)


ADDRESSES = ["sample-host:7841", "[::1]:7842"]  # They are the cached addresses of members.


def invariant_sums() -> bytes:
    """Of 5 ranks. Users keep such results to compare later runs with them."""

    def sums(comm: pycoll.Communicator) -> bytes:
        own = numbers(64, comm.rank).astype(np.float64) / (3 + comm.rank)
        cases = product(("float16", "float32", "float64"), ("sum", "avg", "prod"))
        return b"".join(comm.allreduce(own.astype(dtype), op).tobytes() for dtype, op in cases)

    with mock.patch.dict(os.environ, PYCOLL_INVARIANT="1"):
        return pycoll.loopback.run(5, sums)[0]


def words(line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split(" ")]
