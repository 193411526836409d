"""pycoll: collective communication for training on slow links, with a C++/CUDA core.

    import numpy as np, pycoll
    comm = pycoll.init()                 # under mpirun, torchrun, or alone
    x = np.full(1000, comm.rank, np.float32)
    comm.allreduce(x)                    # in place; every rank has the sum

See `Communicator` for the collectives, `DistributedOptimizer` and `ShardedOptimizer` for training, `pycoll doctor` for
this machine.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

try:
    from ._build_info import VERSION as __version__
except ModuleNotFoundError:
    # A Python that starts in a checkout finds these sources, which have no compiled code, before the installed package.
    from pathlib import Path as _Path
    from pkgutil import extend_path as _extend_path

    __path__ = [each for each in _extend_path(__path__, __name__) if _Path(each, "_build_info.py").exists()][:1]
    if not __path__:
        raise ImportError(f"pycoll is not installed, and {__file__} is only its source; run `pip install .`") from None
    from ._build_info import VERSION as __version__

from . import _core
from ._core import Work
from .base import lazy, migrations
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

if TYPE_CHECKING or lazy.is_eager():
    with lazy.collector_paused():
        from . import codec, trace
        from .codec import (
            Cast,
            Chain,
            Elias,
            Fp8,
            Identity,
            Int2,
            Int4,
            Int8,
            RandomK,
            SharedScale,
            Sign,
            TileTopK,
            TopK,
        )
        from .codec.feedback import Feedback
        from .codec.powersgd import PowerSGD
        from .codec.schedule import Warmup
        from .comm import Communicator, ContinuingCommunicator, init

if TYPE_CHECKING:
    from . import data, federated, gossip, loopback, mapreduce
    from .cli.run.function import launch
    from .elastic.handover import Handover
    from .elastic.slowness import SlownessWatch
    from .elastic.snapshot import Snapshot
    from .optim import Compression, DiLoCo, DistributedOptimizer, LocalSGD, ShardedOptimizer, SparseLoCo
    from .parameter_server import ParameterServer, PSOptimizer
    from .pool import TaskPool
    from .training.weights import broadcast_weights


def algorithms(kind: str = "allreduce") -> list[str]:
    """Returns the names that `algo=` accepts for a collective. "direct" needs memory shared by all ranks."""
    return _core.algorithms(kind)


# These are imported on first use, so that only their users need torch and their other dependencies.
_LAZY_EXPORTS = {
    "cli.run.function": ("launch",),
    "codec": (
        "Cast",
        "Chain",
        "Elias",
        "Fp8",
        "Identity",
        "Int2",
        "Int4",
        "Int8",
        "RandomK",
        "SharedScale",
        "Sign",
        "TileTopK",
        "TopK",
    ),
    "codec.feedback": ("Feedback",),
    "codec.powersgd": ("PowerSGD",),
    "codec.schedule": ("Warmup",),
    "comm": ("Communicator", "ContinuingCommunicator", "init"),
    "elastic.handover": ("Handover",),
    "elastic.slowness": ("SlownessWatch",),
    "elastic.snapshot": ("Snapshot",),
    "optim": ("Compression", "DiLoCo", "DistributedOptimizer", "LocalSGD", "ShardedOptimizer", "SparseLoCo"),
    "parameter_server": ("PSOptimizer", "ParameterServer"),
    "pool": ("TaskPool",),
    "training.weights": ("broadcast_weights",),
}

migrations.serve_pickled_modules()

_load_lazy_attribute = lazy.attributes(__name__, _LAZY_EXPORTS)


def __getattr__(name: str) -> Any:
    if name == "DistributedOptimizer":
        from .optim.lazy_optimizer import LazyDistributedOptimizer, avoids_torch

        if avoids_torch():
            return LazyDistributedOptimizer()
    return _load_lazy_attribute(name)


def __dir__() -> list[str]:
    """Lists the public names. Other modules are attributes too, but are left out so that help() imports none."""
    return sorted({*__all__, "torch"})


__all__ = [
    "Cast",
    "Chain",
    "Communicator",
    "ContinuingCommunicator",
    "Compression",
    "DeviceError",
    "DiLoCo",
    "DistributedOptimizer",
    "Elias",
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
    "broadcast_weights",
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
