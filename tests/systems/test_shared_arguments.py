"""Whatever takes arguments that ranks must share raises on all ranks what is wrong on one, with one sentence.

The table has an entry for each public constructor and each collective; a new one without an entry fails the test.
"""

import importlib
import inspect
import math
import time
from os import getpid
from tempfile import gettempdir
from typing import Any, NamedTuple

import numpy as np
import pytest
from support.launch import run_group

import pycoll
from pycoll import data, federated, gossip, loopback, mapreduce

torch = pytest.importorskip("torch")

MODULES = ("pycoll", "pycoll.data", "pycoll.federated", "pycoll.gossip", "pycoll.loopback", "pycoll.mapreduce")
F = np.float32


class Entry(NamedTuple):
    """A call of all ranks: call(comm, **arguments), where rank 1 has some of `wrong`, or of `other`, instead."""

    call: Any
    arguments: dict[str, Any]
    wrong: dict[str, Any]
    other: dict[str, Any] | None  # right by itself; None: every rank may have its own


def wrapped(kind):
    """Constructors that take an optimizer, which cannot be shared by ranks that are threads."""

    def make(comm, **arguments):
        model = torch.nn.Linear(3, 2)
        return kind(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters(), comm, **arguments)

    return make


class Clients:
    """Three for a Federation, with nothing to learn."""

    def __len__(self):
        return 3

    def parameters(self):
        return np.zeros(4)


def pairs(x):
    return [(x, x)]


def method(name):
    """Of a communicator."""
    return lambda comm, **arguments: getattr(comm, name)(**arguments)


def with_comm(function):
    return lambda comm, **arguments: function(comm=comm, **arguments)


CONSTRUCTORS = {
    "pycoll.DiLoCo": Entry(wrapped(pycoll.DiLoCo), {}, {"sync_every": 0}, {"delay": 2}),
    "pycoll.DistributedOptimizer": Entry(
        wrapped(pycoll.DistributedOptimizer), {}, {"codec": "int9"}, {"bucket_bytes": 9}
    ),
    "pycoll.Handover": Entry(with_comm(pycoll.Handover), {}, {"schedule": 3}, {"model": torch.nn.Linear(1, 1)}),
    "pycoll.LocalSGD": Entry(wrapped(pycoll.LocalSGD), {}, {"fragments": 11}, {"sync_every": 3}),
    "pycoll.PSOptimizer": Entry(wrapped(pycoll.PSOptimizer), {}, {"delay": -1}, {"delay": 1}),
    "pycoll.ParameterServer": Entry(wrapped(pycoll.ParameterServer), {}, {"servers": [9]}, {"mode": "async"}),
    "pycoll.SparseLoCo": Entry(wrapped(pycoll.SparseLoCo), {}, {"decay": 1.5}, {"orthogonal_gain": None}),
    "pycoll.ShardedOptimizer": Entry(
        wrapped(pycoll.ShardedOptimizer), {}, {"split": "rows"}, {"shard_gradients": True}
    ),
    "pycoll.SlownessWatch": Entry(with_comm(pycoll.SlownessWatch), {}, {"window": 1}, {"window": 5}),
    "pycoll.Snapshot": Entry(
        with_comm(pycoll.Snapshot), {"directory": f"{gettempdir()}/pycoll-test-{getpid()}"}, {"keep": 0}, {"keep": 3}
    ),
    "pycoll.TaskPool": Entry(with_comm(pycoll.TaskPool), {}, {"retries": -1}, {"retries": 5}),
    "pycoll.broadcast_weights": Entry(with_comm(pycoll.broadcast_weights), {"weights": {}}, {"root": 3}, {"key": "a"}),
    "pycoll.data.Batches": Entry(with_comm(data.Batches), {"count": 9, "batch": 3}, {"last": "stop"}, {"seed": 1}),
    "pycoll.federated.Federation": Entry(
        with_comm(federated.Federation), {"clients": Clients()}, {"server": 3}, {"server": 1}
    ),
    "pycoll.gossip.Gossip": Entry(
        with_comm(gossip.Gossip), {"topology": gossip.Ring()}, {"gamma": 2}, {"topology": gossip.Exponential()}
    ),
    "pycoll.gossip.GossipOptimizer": Entry(
        wrapped(gossip.GossipOptimizer), {}, {"sync_every": 0}, {"topology": gossip.Ring()}
    ),
    "pycoll.mapreduce.run": Entry(
        with_comm(mapreduce.run), {"source": [1], "map": pairs, "reduce": "sum"}, {"reduce": "mean"}, {"reduce": "max"}
    ),
}
COLLECTIVES = {
    "allgather": Entry(method("allgather"), {"x": np.ones(3, F)}, {"algo": "quick"}, {"x": np.ones(4, F)}),
    "allreduce": Entry(method("allreduce"), {"x": np.ones(3, F)}, {"op": "median"}, {"op": "max"}),
    "allgather_object": Entry(method("allgather_object"), {"thing": "text"}, {"timeout": -1}, None),
    "alltoall": Entry(method("alltoall"), {"x": np.ones(3, F)}, {"x": np.ones(4, F)}, {"x": np.ones(3)}),
    "barrier": Entry(method("barrier"), {}, {"timeout": -1}, None),
    "broadcast": Entry(method("broadcast"), {"x": np.ones(3, F)}, {"root": -1}, {"root": 1}),
    "broadcast_object": Entry(method("broadcast_object"), {"thing": "text"}, {"root": -1}, {"root": 1}),
    "empty": Entry(method("empty"), {"shape": 3}, {"shape": -3}, {"shape": 4}),
    "gather": Entry(method("gather"), {"x": np.ones(3, F)}, {"x": "text"}, {"root": 2}),
    "gather_object": Entry(method("gather_object"), {"thing": "text"}, {"root": 3}, {"root": 2}),
    "reduce": Entry(method("reduce"), {"x": np.ones(3, F)}, {"x": [np.ones(3, F), np.ones(3)]}, {"op": "min"}),
    "reduce_scatter": Entry(method("reduce_scatter"), {"x": np.ones(3, F)}, {"op": "xor"}, {"op": "prod"}),
    "scatter": Entry(
        method("scatter"), {"x": np.ones(3, F), "out": np.ones(1, F)}, {"out": None}, {"out": np.ones(2, F)}
    ),
    "scatter_object": Entry(method("scatter_object"), {"things": "abc"}, {"root": 3}, {"root": 1}),
    "split": Entry(method("split"), {"color": 0}, {"color": -5}, None),
    "timeline": Entry(method("timeline"), {}, {"path": 3}, None),
}
TABLE = CONSTRUCTORS | COLLECTIVES

#: Collective, but each rank's arguments are its own.
OWN = {"pycoll.ContinuingCommunicator", "pycoll.data.measured_speeds", "pycoll.data.scale"}
#: What a communicator has beside collectives with arguments that ranks share.
NOT_COLLECTIVE = {
    *("events", "flight_record", "metrics"),
    *("dropped_messages", "generation", "grow", "join_address", "members", "rejoin", "shrink"),
    *("close", "closed", "dup", "failed", "from_mpi", "hosts", "mpi", "node_rank", "node_size", "rank", "recv"),
    *("send", "sendrecv", "size", "stats", "timeout", "transport", "world_rank"),
}


def test_the_table_is_complete():
    public = set()
    for module in map(importlib.import_module, MODULES):
        for name in module.__all__:
            thing = getattr(module, name)
            without = not callable(thing) or (inspect.isclass(thing) and issubclass(thing, (Exception, pycoll.Work)))
            if not without and "comm" in inspect.signature(thing).parameters:
                public.add(f"{module.__name__}.{name}")
    assert public - OWN == set(CONSTRUCTORS)
    methods = {name for name in dir(pycoll.Communicator) if not name.startswith("_")}
    assert methods - NOT_COLLECTIVE == set(COLLECTIVES)


def raised(entry, change):
    """What each of three ranks raises where rank 1 has other arguments; all can go on then."""

    def call(comm):
        arguments = entry.arguments | (change if comm.rank == 1 else {})
        comm.barrier()
        try:
            entry.call(comm, **arguments)
        except pycoll.Error as error:
            result = type(error), str(error)
        else:
            result = None, "nothing was raised"
        assert comm.allreduce(np.ones(1)) == 3
        return result

    return loopback.run(3, call, timeout=20)


@pytest.mark.parametrize("name", TABLE)
def test_a_wrong_argument_on_one_rank(name):
    ranks = raised(TABLE[name], TABLE[name].wrong)
    assert [kind for kind, _ in ranks] == [pycoll.InvalidArgument] * 3, ranks
    assert len({sentence for _, sentence in ranks}) == 1, ranks


@pytest.mark.parametrize("name", [name for name, entry in TABLE.items() if entry.other])
def test_a_different_argument_on_one_rank(name):
    ranks = raised(TABLE[name], TABLE[name].other)
    assert [kind for kind, _ in ranks] == [pycoll.MismatchError] * 3, ranks
    assert len({sentence for _, sentence in ranks}) == 1, ranks


def test_an_infinite_timeout_is_no_deadline():
    def body(comm):
        with pycoll.TaskPool(comm) as pool:
            assert not pool or list(pool.map(time.sleep, [0.01], timeout=math.inf)) == [None]
        work = pycoll.ContinuingCommunicator(comm).allreduce(np.ones(1), wait=False)
        work.wait(math.inf)
        assert work.result() == 2

    run_group(2, body)
