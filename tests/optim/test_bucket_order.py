"""Buckets follow the order in which gradients come, and nothing that they carry is lost when they change."""

import contextlib
import copy
import itertools
import os
import signal
import weakref

import pytest
from released import HERE
from support.growing_training import run
from support.launch import run_group

torch = pytest.importorskip("torch")
import torch.distributed.checkpoint as dcp  # noqa: E402
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

import pycoll  # noqa: E402
from pycoll.optim.buckets import builder  # noqa: E402

SAMPLE, KEY = HERE / "bucket-order-1" / "optimizer.pt", "pycoll_bucket_order"
WIDTH, LAYERS = 64, 8
LAYER_BYTES = 4 * WIDTH * (WIDTH + 1)
SHUFFLED = (3, 7, 0, 5, 1, 6, 2, 4)

pytestmark = pytest.mark.filterwarnings("ignore:.*of raw gradients")


class Training:
    """A stack of layers, which are declared in the order `declared`, and a further layer that is declared last."""

    def __init__(self, comm, declared=range(LAYERS), kind=pycoll.DistributedOptimizer, groups=None, **options):
        torch.manual_seed(0)
        self.layers = [torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)]
        self.comm, self.extra = comm, torch.nn.Linear(WIDTH, WIDTH)
        self.model = torch.nn.ModuleList([*(self.layers[i] for i in declared), self.extra])
        inner = torch.optim.SGD(groups(self) if groups else self.model.parameters(), 0.1)
        if isinstance(codec := options.get("codec"), str) and codec != "auto":
            options["codec"] = pycoll.Compression(codec, intra_node=True)
        options = {"bucket_bytes": 2 * LAYER_BYTES, **options}
        self.optimizer = kind(inner, self.model.named_parameters(), comm, **options) if kind else inner
        self.launched, self.rank = 0, comm.rank

    def input(self, step):
        return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(10 * step + self.rank)).requires_grad_()

    def backward(self, step, *, before=False, after=False, call=lambda layer, x: layer(x)):
        """before, after: where the further layer is used. Notes the launches before the first layer's turn."""
        x = call(self.layers[0], self.extra(self.input(step)) if before else self.input(step))
        x.register_hook(lambda _: setattr(self, "launched", self.optimizer._buckets.launched))
        for layer in self.layers[1:]:
            x = call(layer, x.tanh())
        (self.extra(x) if after else x).square().sum().backward()

    def train(self, steps, backward=None):
        for step in steps:
            self.optimizer.zero_grad()
            (backward or Training.backward)(self, step)
            self.optimizer.step()
        return self

    def weights(self):
        return torch.nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def buckets(self):
        return [[entry.name for entry in bucket.entries] for bucket in self.optimizer._buckets]


def by_decay(training):
    return [{"params": [p for p in training.model.parameters() if p.dim() == dims]} for dims in (2, 1)]


def accumulated(training, step):
    with training.optimizer.no_sync():
        training.backward(step, after=True)
    if step:
        training.backward(step)


def skipped(training, step):
    training.backward(step)
    if step == 0:
        training.optimizer.zero_grad()


def in_two_passes(training, step):
    for layer in training.layers[4:]:
        layer(training.input(step)).sum().backward()
    for layer in training.layers[3::-1]:
        training.launched = training.optimizer._buckets.launched
        layer(training.input(step)).sum().backward()


def unfrozen(training, step):
    for layer in training.layers[1:-1]:
        layer.requires_grad_(step >= 3)
    training.backward(step)


#: The backward pass of each step.
SCRIPTS = {
    "unused": Training.backward,
    "late": lambda training, step: training.backward(step, before=True),
    "tied": lambda training, step: training.backward(step, before=True, after=True),
    "unused on one rank": lambda training, step: training.backward(step, after=training.rank == 0),
    "used at first": lambda training, step: training.backward(step, after=step < 4),
    "used later": lambda training, step: training.backward(step, after=step > 0),
    "used in turns": lambda training, step: training.backward(step, after=step % 2 == 0),
    "accumulated": accumulated,
    "skipped": skipped,
    "recomputed": lambda t, step: t.backward(step, call=lambda f, x: checkpoint(f, x, use_reentrant=True)),
    "several passes": in_two_passes,
    "unfrozen": unfrozen,
}


def test_buckets_leave_during_the_backward_pass():
    def body(comm):
        layouts = itertools.cycle([{"groups": by_decay}, {"declared": SHUFFLED}])
        for (name, script), layout in zip(SCRIPTS.items(), layouts, strict=False):
            training = Training(comm, **layout).train(range(8), script)
            one_bucket = Training(comm, bucket_bytes=1 << 30, **layout).train(range(8), script)
            assert training.launched >= 3 and training.weights().equal(one_bucket.weights()), name

    run_group(2, body)


@pytest.mark.parametrize("codec", ["int8", "topk:0.1", "auto"])
def test_a_codecs_buckets_leave_during_the_backward_pass(codec):
    def body(comm):
        for name in "late", "used in turns":
            assert Training(comm, SHUFFLED, codec=codec).train(range(8), SCRIPTS[name]).launched >= 3, name

    run_group(2, body, transport="tcp")


@pytest.mark.parametrize("options", [{}, {"shard_gradients": True}, {"on_failure": "continue"}], ids=str)
def test_sharded_buckets_leave_during_the_backward_pass(options):
    def body(comm):
        for name in "unused on one rank", "used at first":
            training = Training(comm, kind=pycoll.ShardedOptimizer, groups=by_decay, **options)
            before = training.buckets()
            assert training.train(range(8), SCRIPTS[name]).launched >= 2 and training.buckets() == before, name
        assert training.weights().equal(Training(comm).train(range(8), SCRIPTS[name]).weights())

    run_group(2, body)


@pytest.mark.parametrize("kind", [pycoll.DistributedOptimizer, pycoll.ShardedOptimizer])
def test_an_added_group_takes_its_place(kind):
    def body(comm):
        training = Training(comm, kind=kind, groups=lambda each: list(each.layers[0].parameters()))
        training.model[1:].requires_grad_(False)
        training.train(range(7)).model[1:-1].requires_grad_(True)
        training.optimizer.add_param_group({"params": list(training.model[1:-1].parameters())})
        assert training.train(range(2)).launched >= 3

    run_group(2, body)


def test_the_order_settles_and_a_steady_step_sends_only_its_buckets():
    def body(comm):
        ordered = Training(comm)
        buckets = list(ordered.optimizer._buckets)
        assert list(ordered.train(range(7), lambda t, step: t.backward(step, after=True)).optimizer._buckets) == buckets
        changing = Training(comm, SHUFFLED).train(range(6), SCRIPTS["used in turns"])
        buckets, before = list(changing.optimizer._buckets), changing.optimizer.stats()["operations"]
        changing.train(range(6, 10), SCRIPTS["used in turns"])
        assert changing.optimizer.stats()["operations"] - before == 4 * len(buckets)
        assert list(changing.train(range(10, 63), SCRIPTS["used in turns"]).optimizer._buckets) == buckets

    run_group(2, body)


def test_gradients_move_to_the_new_buckets_and_the_old_ones_are_freed():
    def body(comm):
        training, same = Training(comm, SHUFFLED), Training(comm, SHUFFLED, bucket_bytes=1 << 30)
        memories = [weakref.ref(bucket._memory.untyped_storage()) for bucket in training.optimizer._buckets]
        for each in training, same:
            each.backward(0)
            held = each.layers[2].weight.grad
            with torch.inference_mode():
                each.optimizer.synchronize()
            held.mul_(3)
            each.optimizer.step()
            each.optimizer.zero_grad(set_to_none=False)
            each.backward(1)
            each.optimizer.step()
            assert held.equal(each.layers[2].weight.grad)
        assert training.weights().equal(same.weights()) and not any(memory() for memory in memories)

    run_group(2, body)


CODECS = ["int8", "elias:1", "lowrank:0.5", pycoll.Compression("topk:0.1", momentum=0.9, intra_node=True)]


@pytest.mark.parametrize("codec", CODECS, ids=str)
def test_a_codecs_state_survives_new_buckets(codec, monkeypatch):
    def body(comm):
        training, states, build = Training(comm, SHUFFLED, codec=codec), [], builder.BucketBuilder._build

        def watched(self):
            before = copy.deepcopy(training.optimizer.state_dict()["pycoll"])
            build(self)
            states.append((before, training.optimizer.state_dict()["pycoll"]))

        monkeypatch.setattr(builder.BucketBuilder, "_build", watched)
        training.train(range(7), SCRIPTS["unfrozen"])
        assert len(states) >= 2 and states[-1][0]["step"] == 6
        for before, after in states:
            assert sorted(before.pop("seen")) == sorted(after.pop("seen"))
            assert any(residual.any() for residual in before["residuals"].values())
            torch.testing.assert_close(after, before, rtol=0, atol=0)

    run_group(2, body)


@pytest.mark.parametrize("codec", [None, *CODECS[1:]], ids=str)
def test_a_run_resumes_bit_for_bit_before_and_after_its_order_changes(codec):
    """Between hosts, the order of a sum of three ranks depends on an element's place."""

    def body(comm):
        script, saved = SCRIPTS["used at first"], {}
        whole = Training(comm, SHUFFLED, codec=codec)
        for step in range(8):
            saved[step] = copy.deepcopy((whole.model.state_dict(), whole.optimizer.state_dict()))
            whole.train([step], script)
        for step in (0, 1, 4, 6) if codec is None else (4,):
            resumed = Training(comm, SHUFFLED, codec=codec)
            resumed.model.load_state_dict(saved[step][0])
            resumed.optimizer.load_state_dict(saved[step][1])
            assert resumed.optimizer.state_dict()[KEY] == saved[step][1][KEY]
            resumed.train(range(step, 8), script)
            assert resumed.buckets() == whole.buckets() and resumed.weights().equal(whole.weights()), step

    run_group(3, body, transport="tcp")


def test_torchs_checkpoints_keep_the_order_and_load_without_one(tmp_path):
    def direct(first, second, folder):
        dcp.save({"optimizer": first.optimizer}, checkpoint_id=folder)
        dcp.load({"optimizer": second.optimizer}, checkpoint_id=folder)

    def by_name(first, second, folder):
        dcp.save({"optimizer": get_state_dict(first.model, first.optimizer)[1]}, checkpoint_id=folder)
        weights, state = get_state_dict(second.model, second.optimizer)
        dcp.load({"optimizer": state}, checkpoint_id=folder)
        set_state_dict(second.model, second.optimizer, model_state_dict=weights, optim_state_dict=state)

    def body(comm):
        first, plain = Training(comm, SHUFFLED).train(range(2)), Training(comm, SHUFFLED, kind=None)
        for copy_state in direct, by_name:
            second = Training(comm, SHUFFLED)
            copy_state(plain, second, tmp_path / f"plain {copy_state.__name__}")
            assert second.optimizer.state_dict()[KEY]["rounds"] == 0
            copy_state(first, second, tmp_path / copy_state.__name__)
            assert second.optimizer.state_dict()[KEY] == first.optimizer.state_dict()[KEY]
            copy_state(first, plain, tmp_path / f"to plain {copy_state.__name__}")

    run_group(3, body, backend="gloo")


@pytest.mark.parametrize("codec", [None, "int8"])
def test_all_ranks_take_the_order_of_a_root_that_alone_has_loaded(codec):
    def body(comm):
        first, second = Training(comm, SHUFFLED, codec=codec).train(range(3)), Training(comm, SHUFFLED, codec=codec)
        if comm.rank == 1:
            second.optimizer.load_state_dict(first.optimizer.state_dict())
        with pytest.warns(match="residuals") if codec and comm.rank != 1 else contextlib.nullcontext():
            second.optimizer.broadcast_state(1)
        assert second.train([3]).buckets() == first.buckets()

    run_group(3, body)


@pytest.mark.parametrize("codec", [None, "int8"])
@pytest.mark.parametrize("has_built", [False, True])
def test_survivors_of_a_loss_among_new_buckets_make_them_again(codec, has_built, monkeypatch):
    def body(comm):
        training = Training(comm, SHUFFLED, codec=codec, on_failure="continue")
        if comm.rank == 2:  # It dies before its first new bucket, or after its last.
            build = builder.BucketBuilder._build
            monkeypatch.setattr(builder.BucketBuilder, "_build", lambda self: (has_built and build(self), die()))
        assert training.train(range(3)).launched >= 3 and training.optimizer.members == [0, 1]
        print(training.buckets(), training.weights().sum().item())

    def die():
        os.kill(os.getpid(), signal.SIGKILL)

    assert len(set(run_group(3, body, 60, killed={2}))) == 1


@pytest.mark.parametrize(
    ("kind", "codec"),
    [(pycoll.DistributedOptimizer, None), (pycoll.DistributedOptimizer, "int8"), (pycoll.ShardedOptimizer, None)],
)
def test_a_newcomer_takes_the_order_of_the_others(kind, codec):
    def body(comm, me, everybody):
        comm = pycoll.ContinuingCommunicator(comm)
        training = Training(comm, kind=kind, groups=by_decay, codec=codec, on_failure="continue")
        training.train(range(3 if me < 2 else 0))
        handover = pycoll.Handover(training.model, training.optimizer, pycoll.data.Batches(120, 12, comm), comm)
        step = handover.grow(0)
        while len(comm.members) < 3:
            step = handover.grow(step + 1)
        assert training.train([0]).launched >= 2
        print(training.buckets(), training.weights().sum().item())

    assert len(set(run(2, 1, body))) == 1


def write_sample():
    """A new version of the entry gets a sample of its own."""

    def body(comm):
        if state := Training(comm, SHUFFLED).train(range(2)).optimizer.full_state_dict():
            torch.save(state, SAMPLE)

    run_group(3, body)


def test_the_stored_sample_loads_and_a_damaged_one_changes_nothing():
    def body(comm):
        training, state = Training(comm, SHUFFLED), torch.load(SAMPLE)
        before = training.optimizer.state_dict()[KEY]
        for change in {"version": 2}, {"rounds": -1}, {"parameters": [0] * 18}, {"changes": [4] * 18}, {"changes": []}:
            with pytest.raises(pycoll.InvalidArgument, match="|".join(change) + "|parameters"):
                training.optimizer.load_state_dict({**state, KEY: {**state[KEY], **change}})
        assert training.optimizer.state_dict()[KEY] == before
        training.optimizer.load_state_dict(state)
        assert training.optimizer.state_dict()[KEY] == state[KEY] != before
        assert training.train([2]).buckets()[0] == ["1.bias", "1.weight", "5.bias", "5.weight"]

    run_group(3, body)
