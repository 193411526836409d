"""Whatever a script does between steps, every wrapper ends as the plain optimizer would, or refuses with the cause.

Each seed deals all events of support/script_events.py into a few scripts. Variants of a wrapper draw two of the
scripts that have a single event. PYCOLL_TEST_FULL=1 runs them all, with more seeds.
"""

import ast
import random
import re
import warnings
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
from support.effort import FULL

torch = pytest.importorskip("torch")
pytest.importorskip("safetensors")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
pytest.importorskip("fsspec")  # So do torch's checkpoints with this.
from support import script_events as events  # noqa: E402
from support import torch_ranks  # noqa: E402
from support.script_events import ROUND, Kind, Run, assert_same  # noqa: E402
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll import DiLoCo, DistributedOptimizer, LocalSGD, PSOptimizer, ShardedOptimizer, SparseLoCo  # noqa: E402
from pycoll.gossip import GossipOptimizer  # noqa: E402


def with_hook(model, codec):
    ddp = torch.nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    state = pycoll.torch.state(codec, named_parameters=model.named_parameters())
    ddp.register_comm_hook(state, pycoll.torch.compress_hook)
    return ddp, state


def with_fsdp(model, codec):
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    return model, pycoll.torch.compress_fsdp(model, codec)


def encoded(codec):
    return pycoll.Compression(codec, intra_node=True)


# These are the only errors and warnings that pass.
UNKNOWN = {events.add_group_to_inner: "added|not in the optimizer"}
BUCKETS = {**UNKNOWN, events.unfreeze: "was frozen", events.cast: "changed its type"}
LOCAL = {**UNKNOWN, events.unfreeze: "frozen", events.add_group: "cannot take more parameters"}
SERVER = {**UNKNOWN, events.add_group: "before wrapping"}
STALE_SERVER = {**SERVER, **dict.fromkeys(events.LOADS, "was changed")}

# Torch's own wrappers do not support these, with or without pycoll.
NOT_IN_DDP = (*events.LAST, events.add_group, events.cast_and_back)
NOT_IN_FSDP = (*NOT_IN_DDP, events.load_by_data_assignment, events.swap_by_data)
NOT_IN_FSDP += (events.train_a_copy, events.save_safetensors)
DRAINS = (events.leave_unused,)  # An unused parameter goes on receiving its residual and outer momentum.

ALL, LINEAR, LAG = tuple(events.INNER), ("SGD",), 2 * ROUND
ROUNDS = {"sync_every": ROUND}
STREAMING = {**ROUNDS, "fragments": 2, "delay": 1}
CODECS = {"codec": encoded("int4"), "weight_codec": encoded("topk:0.25")}
KINDS = {
    "distributed": Kind(DistributedOptimizer, {}, BUCKETS, ALL),
    "distributed-codec": Kind(DistributedOptimizer, {"codec": encoded("topk:0.25")}, BUCKETS, skips=DRAINS),
    "error-reset": Kind(DistributedOptimizer, {"error_reset": True}, BUCKETS, lag=LAG, skips=DRAINS),
    "sharded": Kind(ShardedOptimizer, {}, BUCKETS, ALL),
    "sharded-codecs": Kind(ShardedOptimizer, {**CODECS, "shard_gradients": True}, BUCKETS),
    "server": Kind(PSOptimizer, {}, SERVER, ALL),
    "server-codecs": Kind(PSOptimizer, {"codec": "int4", "pull_codec": "int8"}, SERVER, lag=ROUND),
    "server-delay": Kind(PSOptimizer, {"delay": 1}, STALE_SERVER, lag=1),
    "localsgd": Kind(LocalSGD, {"sync_every": 1}, LOCAL, LINEAR, lag=1),
    "localsgd-codec": Kind(LocalSGD, {**ROUNDS, "codec": "int4"}, LOCAL, lag=LAG, skips=DRAINS),
    "diloco": Kind(DiLoCo, ROUNDS, LOCAL, lag=LAG, skips=DRAINS),
    "diloco-streaming": Kind(DiLoCo, STREAMING, LOCAL, lag=LAG + 1, skips=DRAINS),
    "diloco-long-steps": Kind(DiLoCo, {**ROUNDS, "outer_optimizer": partial(torch.optim.SGD, lr=3)}, LOCAL, lag=LAG),
    "sparseloco": Kind(SparseLoCo, ROUNDS, LOCAL, lag=LAG, skips=DRAINS),
    "sparseloco-streaming": Kind(SparseLoCo, STREAMING, LOCAL, lag=LAG + 1, skips=DRAINS),
    "gossip": Kind(GossipOptimizer, {}, LOCAL, LINEAR, lag=1),
    "gossip-overlap": Kind(GossipOptimizer, {"overlap": True}, LOCAL, lag=LAG),
    "hook": Kind(with_hook, {"codec": encoded("int4")}, skips=NOT_IN_DDP),
    "fsdp": Kind(with_fsdp, {"codec": encoded("int4")}, skips=NOT_IN_FSDP),
}


@dataclass
class Script:
    inner: str
    dtype: torch.dtype
    events: list  # Each comes with the number of steps before it.

    def __str__(self):
        return f"{self.inner}, {self.dtype}: " + ", ".join(f"{n} steps, {each.__name__}" for n, each in self.events)


def draw_scripts(kind, draw, is_complete):
    """An event that may be refused ends its script, so that it hides no other."""
    possible = [each for each in (*events.ANYWHERE, *events.LAST) if each not in kind.skips]
    last = [each for each in possible if each in events.LAST or each in kind.refuses]
    free = [each for each in possible if each not in last]
    draw.shuffle(free)

    def spaced(chosen):
        return [(draw.randint(1, ROUND), each) for each in chosen]

    # A load would erase the traces of the events before it, so the weights are compared after each event.
    for i, (inner, dtype) in enumerate([("SGD", torch.float32), ("AdamW", torch.float32), ("SGD", torch.bfloat16)]):
        first = [(0, draw.choice([each for each in events.LOADS if each in possible]))] if i == 0 else []
        yield Script(inner, dtype, first + spaced(free[i::3]))
    if kind.lag and events.leave_unused in possible:  # The rounding of a float32 copy must not count as progress.
        yield Script("AdamW", torch.bfloat16, [(ROUND, events.leave_unused)])
    if kind.exact == ALL:
        yield Script("fused", torch.float32, [(0, events.change_strides), (1, events.edit_one_element)])
    single = [Script("ScheduleFree", torch.float32, spaced([events.switch_modes] * 2))]
    single *= "error_reset" not in kind.options and kind.wrap is not PSOptimizer  # These refuse such optimizers.
    single += [Script("SGD", torch.float32, [(draw.randint(0, ROUND + 1), each)]) for each in last]
    yield from single if is_complete else draw.sample(single, 2)


def play(kind, script, folder, without=()):
    """The finished run and its weights along the way; None after a refusal that is allowed."""
    run, course = Run(kind, pycoll.init(), script.inner, script.dtype, folder), []
    for steps, event in script.events:
        run.train(steps)
        course.append(run.weights())
        before = run.steps
        try:
            if event not in without:
                event(run)
            elif event in events.RESUMES and kind.wrap is PSOptimizer:
                # As documented, saving waits for a delayed pull, and loading delivers the error of pull_codec.
                run.optimizer.load_state_dict(run.optimizer.state_dict())
        except (pycoll.Error, RuntimeWarning) as error:
            if event not in kind.refuses or not re.search(kind.refuses[event], str(error)):
                raise
            assert run.steps == before, f"refused too late: {error}"
            run.close()
            return None
    run.train(2)
    run.settle()
    events.assert_ranks_agree(run)
    course.append(run.weights())
    run.close()
    return run, course


def check(kind, script, folder):
    if not (played := play(kind, script, folder)):
        return
    run, course = played
    happened = {event for _, event in script.events}
    if happened & set(events.NEUTRAL):
        for i, wanted in enumerate(play(kind, script, folder, events.NEUTRAL)[1]):
            assert_same(course[i], wanted, f"a neutral event left a trace, among the first {i}")
    if events.switch_modes in happened:
        assert not torch.equal(run.seen[-1]["body"], course[-2]["body"]), "eval() changed nothing"
        # The way there and back rounds, after which a codec may select other elements.
        wanted = play(kind, script, folder, [events.switch_modes])[1][-1]["body"]
        assert torch.dist(course[-1]["body"], wanted) < 0.02 * torch.dist(course[0]["body"], wanted)
    if script.inner in kind.exact and run.model.body.dtype == torch.float32:
        plain, wanted = play(Kind(None, lag=kind.lag), script, folder, events.NEUTRAL)
        for ours, theirs in zip(course + run.seen, wanted + plain.seen, strict=True):
            assert_same(ours, theirs, "the plain optimizer differs", 1e-5)


# By default, SparseLoCo's variants stand for these two, which run the same code.
NAMES = [name for name in KINDS if FULL or name not in ("localsgd-codec", "diloco-streaming")]
SEEDS = {"server-codecs": 5}  # It loads an element that equals the pulled one.


@pytest.mark.slow
@pytest.mark.parametrize(("name", "seed"), [(n, s) for n in NAMES for s in (range(8) if FULL else [SEEDS.get(n, 0)])])
def test_events_end_as_with_the_plain_optimizer(name, seed, tmp_path):
    def body(_):
        warnings.simplefilter("error", RuntimeWarning)  # These report lost state.
        warnings.filterwarnings("ignore", "Detected an existing checkpoint")
        for script in draw_scripts(KINDS[name], random.Random(f"{name} {seed}"), FULL or "-" not in name):
            print(script, flush=True)
            check(KINDS[name], script, tmp_path)

    torch_ranks.run(2, body)


@pytest.mark.parametrize("bias", [False, True])
def test_a_compressed_layer_rests_only_if_all_ranks_freeze_it(bias):
    def body(comm):
        model = torch.nn.Sequential(torch.nn.Linear(32, 32, bias), torch.nn.Linear(32, 32, bias))
        optimizer = DistributedOptimizer(torch.optim.AdamW(model.parameters()), None, comm, codec=encoded("int8"))
        for frozen_on in ([], [1], [0, 1], [0]):
            before = model[0].requires_grad_(comm.rank not in frozen_on).weight.clone()
            operations = optimizer.stats()["operations"]
            optimizer.zero_grad()
            model(torch.ones(32)).sum().backward()
            optimizer.step()
            assert torch.equal(model[0].weight, before) == (frozen_on == [0, 1])
        assert optimizer.stats()["operations"] - operations == 1 + bias  # Nothing queues behind the buckets.
        optimizer.close()

    pycoll.loopback.run(2, body, timeout=60)


@pytest.mark.parametrize("options", [{"delay": 1}, {"mode": "async"}], ids=str)
def test_servers_take_changed_weights_as_the_error_advises(options):
    def body(comm):
        run = Run(Kind(PSOptimizer, options), comm, "SGD", torch.bfloat16, None)
        run.train(2)
        run.model.load_state_dict(loaded := run.other_weights())
        run.set_rate(0.0)
        run.optimizer.load_state_dict(run.optimizer.state_dict())
        run.train(2)
        run.close()
        assert_same(run.weights(), loaded, "the loaded weights are lost")

    pycoll.loopback.run(2, body, timeout=60)


def test_no_optimizer_wrapper_is_missing():
    sources = (path.read_text() for path in Path(pycoll.__file__).parent.rglob("*.py"))
    nodes = (node for text in sources if "Optimizer" in text for node in ast.parse(text).body)
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
    edges = {(ast.unparse(base).split(".")[-1], node.name) for node in classes for base in node.bases}
    found = {"Optimizer"}
    while more := {child for base, child in edges if base in found} - found:
        found |= more
    leaves = found - {base for base, _ in edges}
    assert "DiLoCo" in found and leaves <= {kind.wrap.__name__ for kind in KINDS.values()}
