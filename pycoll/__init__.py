"""pycoll: collective communication with a C++/CUDA core and a thin Python API.

    import numpy as np, pycoll
    comm = pycoll.init()                 # under mpirun, torchrun, or alone
    x = np.full(1000, comm.rank, np.float32)
    comm.allreduce(x)                    # in place; every rank has the sum

See `Communicator` for the collectives, `DistributedOptimizer` and `ShardedOptimizer` for training, `pycoll doctor` for
this machine.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from . import _core, codec, deprecated, trace
from ._build_info import VERSION as __version__
from ._core import Work
from .codec import Cast, Chain, Fp8, Identity, Int2, Int4, Int8, RandomK, SharedScale, Sign, TileTopK, TopK
from .codec.feedback import Feedback
from .codec.powersgd import PowerSGD
from .codec.schedule import Warmup
from .comm import Communicator, ContinuingCommunicator, init
from .errors import (
    DeviceError,
    Error,
    InvalidArgument,
    MismatchError,
    PartitionLost,
    PeerFailed,
    Timeout,
    TransportError,
)

if TYPE_CHECKING:
    from . import data, federated, gossip, loopback, mapreduce
    from .cli.run.function import launch
    from .elastic.handover import Handover
    from .elastic.slowness import SlownessWatch
    from .elastic.snapshot import Snapshot
    from .optim import Compression, DiLoCo, DistributedOptimizer, LocalSGD, ShardedOptimizer, SparseLoCo
    from .parameter_server import ParameterServer, PSOptimizer
    from .pool import TaskPool


def algorithms(kind: str = "allreduce") -> list[str]:
    """Returns the names that `algo=` accepts for a collective. "direct" needs memory shared by all ranks."""
    return _core.algorithms(kind)


# Imported when first used: torch, and what else they need, is only for those who use them.
_LATER = {
    "Compression": "optim",
    "DiLoCo": "optim",
    "DistributedOptimizer": "optim",
    "Handover": "elastic.handover",
    "LocalSGD": "optim",
    "PSOptimizer": "parameter_server",
    "ParameterServer": "parameter_server",
    "ShardedOptimizer": "optim",
    "SlownessWatch": "elastic.slowness",
    "Snapshot": "elastic.snapshot",
    "SparseLoCo": "optim",
    "TaskPool": "pool",
    "launch": "cli.run.function",
}
_MODULES = ("data", "federated", "gossip", "loopback", "mapreduce", "torch")
# Attributes too, whatever has been imported before. dir() leaves them out, so that help() imports none of them.
_PACKAGES = ("optim", "parameter_server", "pool", "transformers")

deprecated.serve_moved_modules()


def __getattr__(name: str) -> Any:
    if name in _MODULES or name in _PACKAGES:
        return importlib.import_module(f".{name}", __name__)
    if name in _LATER:
        return getattr(importlib.import_module(f".{_LATER[name]}", __name__), name)
    return deprecated.moved_modules_of(__name__)(name)


def __dir__() -> list[str]:
    return sorted({*__all__, *_MODULES})


__all__ = [
    "Cast",
    "Chain",
    "Communicator",
    "ContinuingCommunicator",
    "Compression",
    "DeviceError",
    "DiLoCo",
    "DistributedOptimizer",
    "Error",
    "Feedback",
    "Fp8",
    "Handover",
    "Identity",
    "Int2",
    "Int4",
    "Int8",
    "InvalidArgument",
    "LocalSGD",
    "MismatchError",
    "PSOptimizer",
    "ParameterServer",
    "PartitionLost",
    "PeerFailed",
    "PowerSGD",
    "RandomK",
    "ShardedOptimizer",
    "SharedScale",
    "Sign",
    "SlownessWatch",
    "Snapshot",
    "SparseLoCo",
    "TaskPool",
    "Timeout",
    "TileTopK",
    "TopK",
    "TransportError",
    "Warmup",
    "Work",
    "__version__",
    "algorithms",
    "codec",
    "data",
    "federated",
    "gossip",
    "init",
    "launch",
    "loopback",
    "mapreduce",
    "trace",
]
