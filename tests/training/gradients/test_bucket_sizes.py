"""Between hosts one rule sizes a codec's buckets, and a checkpoint keeps the size, on which results depend."""

import contextlib
import copy
from unittest import mock

import pytest
from released import HERE
from support.growing_training import Program, run
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
import pycoll  # noqa: E402
from pycoll.optim.buckets import sizes  # noqa: E402
from pycoll.runtime.environment.link_speed import LinkSpeed  # noqa: E402
from pycoll.runtime.torch_internals.codec_option import Option  # noqa: E402
from pycoll.torch.ddp.default_hook import bucket_mib  # noqa: E402
from pycoll.training.gradients.bucket_size import MIB, bucket_bytes, least_bytes  # noqa: E402

SAMPLE = HERE / "bucket-size-1" / "optimizer.pt"
SLOW, FAST_AND_FAR = LinkSpeed.rounded(2e6, 0.032), LinkSpeed.rounded(128e6, 0.032)


@pytest.fixture(autouse=True)
def link(monkeypatch):
    """Returns the function with which a rank sets the link of later optimizers."""

    def set_link(speed):
        monkeypatch.setattr(sizes, "link_speed", lambda comm: speed)

    set_link(SLOW)
    return set_link


class Training:
    """Four matrices of 1 MiB, unless they are narrower."""

    def __init__(self, comm, codec="elias:2", width=512, **options):
        self.comm, self.weights = comm, [torch.nn.Parameter(torch.ones(width, width)) for _ in range(4)]
        how = pycoll.Compression(codec, intra_node=True) if codec not in (None, "auto") else codec
        named = [(f"weights{i}", each) for i, each in enumerate(self.weights)]
        inner = torch.optim.SGD(self.weights, 1.0)
        self.optimizer = pycoll.DistributedOptimizer(inner, named, comm, codec=how, **options)

    def step(self, step):
        """Returns the bytes of each bucket, in MiB."""
        data = torch.Generator().manual_seed(10 * step + self.comm.rank)
        self.optimizer.zero_grad()
        sum((each * torch.randn(each.shape, generator=data)).sum() for each in self.weights).backward()
        self.optimizer.step()
        buckets = self.optimizer._strategy._buckets
        return [round(sum(entry.parameter.nbytes for entry in bucket.entries) / MIB) for bucket in buckets]

    def gradients(self):
        return b"".join(each.grad.numpy().tobytes() for each in self.weights)


def write_sample():
    """A new version of the entry "bucket_size" gets a sample of its own."""

    def body(comm):
        sizes.link_speed = lambda comm: FAST_AND_FAR
        training = Training(comm, "elias:2", 64)
        training.step(0)
        if state := training.optimizer.full_state_dict():
            torch.save(state, SAMPLE)

    run_group(2, body, transport="tcp")


@pytest.mark.parametrize(
    ("model_mib", "speed", "is_cpu", "wanted_mib"),
    [
        (12, SLOW, True, 1),
        (32, SLOW, True, 2),
        (500, SLOW, True, 4),
        (500, SLOW, False, 25),
        (12, SLOW, False, 4),
        (32, FAST_AND_FAR, True, 8),
        (32, FAST_AND_FAR, False, 25),
    ],
)
def test_the_rule(model_mib, speed, is_cpu, wanted_mib):
    least = least_bytes(speed, overlaps=is_cpu)
    assert bucket_bytes(model_mib * MIB, least, is_cpu=is_cpu) == pytest.approx(wanted_mib * MIB, rel=0.05)


@pytest.mark.filterwarnings("ignore:.*of raw gradients")
def test_only_a_codec_without_a_given_size_takes_small_buckets():
    def body(comm):
        assert Training(comm).step(0) == Training(comm, "int8").step(0) == [1, 1, 1, 1]
        sparse = Training(comm, pycoll.TopK(k=10))  # It counts the entries of a bucket.
        assert sparse.step(0) == [4] and sum(each.grad.count_nonzero() for each in sparse.weights) <= 10 * comm.size
        assert Training(comm, bucket_bytes=2 * MIB).step(0) == [2, 2]
        assert Training(comm, bucket_bytes=25 * MIB).step(0) == Training(comm, None).step(0) == [4]
        assert Training(comm, **({"bucket_bytes": 25 * MIB} if comm.rank else {})).step(0) == [4]
        auto, pinned = (Training(comm, codec).optimizer._codec for codec in ("auto", "elias:2"))
        assert len(auto.compressed) == len(pinned.compressed) == 4

    run_group(3, body, transport="tcp")


@pytest.mark.parametrize(("codec", "wanted_mib"), [("elias:2", 2), ("lowrank:0.5", 16), ("topk:0.01", 4)])
def test_ddps_buckets_for_a_named_codec(codec, wanted_mib):
    def body(comm):
        option, trained = Option(codec), [torch.empty(32 * MIB, dtype=torch.uint8)]
        with mock.patch("pycoll.torch.ddp.default_hook.spans_hosts", return_value=True):
            assert bucket_mib(torch.distributed.group.WORLD, option, trained, may_measure=True) == wanted_mib

    run_group(2, body, backend="gloo")


@pytest.mark.parametrize("codec", ["sign", "elias:2", "lowrank:0.5"])
@pytest.mark.parametrize("case", ["a faster link", "a slower link"])
def test_a_run_resumes_with_the_buckets_of_its_checkpoint(link, case, codec):
    def body(comm):
        link(FAST_AND_FAR if case == "a slower link" else SLOW)
        first = Training(comm, codec)
        first.step(0)
        state = copy.deepcopy(first.optimizer.state_dict())
        link(FAST_AND_FAR if case == "a faster link" else SLOW)
        second, third = Training(comm, codec), Training(comm, codec)
        second.optimizer.load_state_dict(state)
        assert second.step(1) == first.step(1) == ([1, 1, 1, 1] if case == "a faster link" else [4])
        third.optimizer.load_state_dict(copy.deepcopy(second.optimizer.state_dict()))  # The next one keeps them too.
        assert third.step(2) == second.step(2) == first.step(2)
        assert len({each.gradients() for each in (first, second, third)}) == 1

    run_group(3, body, transport="tcp")


def test_a_state_without_a_size_takes_that_of_the_link_and_keeps_its_residuals():
    def body(comm):
        first, second = Training(comm, bucket_bytes=25 * MIB), Training(comm)
        assert first.step(0) == [4]
        state = first.optimizer.state_dict()
        assert "bucket_size" not in state["pycoll"]  # As in every state of 0.6.0.
        second.optimizer.load_state_dict(state)
        loaded = second.optimizer.state_dict()["pycoll"]["residuals"]
        torch.testing.assert_close(loaded, state["pycoll"]["residuals"], rtol=0, atol=0)
        assert second.step(1) == [1, 1, 1, 1]

    run_group(2, body, transport="tcp")


def test_all_ranks_take_the_buckets_of_a_root_that_alone_has_loaded(link):
    def body(comm):
        link(FAST_AND_FAR)
        first = Training(comm, "elias:2")
        first.step(0)
        link(SLOW)
        second = Training(comm, "elias:2")
        if comm.rank == 0:
            second.optimizer.load_state_dict(first.optimizer.state_dict())
        with pytest.warns(match="residuals") if comm.rank else contextlib.nullcontext():
            second.optimizer.broadcast_state()
        assert second.step(1) == [4]

    run_group(3, body, transport="tcp")


@pytest.mark.parametrize("codec", ["elias:2", "lowrank:0.5"])
def test_a_newcomer_takes_the_buckets_of_the_others(codec):
    def body(comm, me, everybody):
        program = Program(comm, pycoll.DistributedOptimizer, 70_000, codec=pycoll.Compression(codec, intra_node=True))
        program.train(3, 2)
        assert len(program.optimizer.stats()["buckets"]) == 2
        print(program.state())

    assert len(set(run(2, 1, body, "tcp"))) == 1


def test_the_stored_sample_loads_and_a_damaged_one_changes_nothing():
    def body(comm):
        optimizer, state = Training(comm, "elias:2", 64).optimizer, torch.load(SAMPLE)
        for entry, words in ({"version": 2, "least": 1}, "version"), ({"version": 1, "least": "1"}, "least"):
            damaged = copy.deepcopy(state)
            for own in damaged, *damaged["pycoll_ranks"]:
                own["pycoll"]["bucket_size"] = entry
            with pytest.raises(pycoll.InvalidArgument, match=words):
                optimizer.load_state_dict(damaged)
        assert optimizer.state_dict()["pycoll"]["bucket_size"] == {"version": 1, "least": MIB}
        optimizer.load_state_dict(state)
        assert optimizer.state_dict()["pycoll"]["bucket_size"] == {"version": 1, "least": 8_192_000}

    run_group(2, body, transport="tcp")
