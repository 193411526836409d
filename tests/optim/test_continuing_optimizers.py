"""Optimizers other than DistributedOptimizer whose ranks go on when some are lost (that one: test_continuation.py)."""

import contextlib
import json
import os
import signal
import time
import warnings
from pathlib import Path
from typing import Any

import pytest
from support.continued_training import FIRST, STEPS, Training
from support.launch import run_group
from support.survivors import die_within
from support.waiting import Flags

import pycoll
from pycoll import gossip

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402

import pycoll.torch  # noqa: E402

HOW: list[dict[str, Any]] = [{}, {"clips": True}, {"whole": True}, {"inner": "Adam", "split": "parameters"}]


class Sharded(Training):
    """With a ShardedOptimizer. clips, whole: by clip_grad_norm_, or of gradients that synchronize() has made whole."""

    def __init__(
        self,
        comm: pycoll.Communicator,
        member: int,
        clips: bool = False,
        whole: bool = False,
        inner: str = "SGD",
        **options: Any,
    ) -> None:
        torch.manual_seed(0)
        self.member, self.clips, self.whole = member, clips, whole
        self.model = torch.nn.Sequential(torch.nn.Linear(40, 90), torch.nn.Tanh(), torch.nn.Linear(90, 7))
        momentum = {"momentum": 0.9} if inner == "SGD" else {}
        wrapped = getattr(torch.optim, inner)(self.model.parameters(), 0.05, **momentum)
        self.optimizer = pycoll.ShardedOptimizer(wrapped, self.model.named_parameters(), comm, 8000, **options)

    def update(self) -> None:
        if self.clips:
            self.optimizer.clip_grad_norm_(0.1)
        if self.whole:
            self.optimizer.synchronize()
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
        self.optimizer.step()

    def load_all(self, files: list[Path]) -> None:
        saved = [torch.load(file, weights_only=False) for file in files]
        self.model.load_state_dict(saved[0][0])
        self.optimizer.load_state_dict([state for _, state in saved])


@pytest.mark.slow
@pytest.mark.parametrize("how", range(len(HOW)))
def test_sharded(how: int, tmp_path: Path) -> None:
    """One is lost before it gives its gradients, another one at a random moment."""
    options = HOW[how]

    def train(comm: pycoll.Communicator) -> None:
        me, changes = comm.rank, []
        training = Sharded(comm, me, **options, on_failure="continue", on_members=changes.append)
        for step in range(STEPS):
            training.save(tmp_path / f"{me}.{step}")
            if (me, step) == (1, FIRST):
                os.kill(os.getpid(), signal.SIGKILL)
            if (me, step) == (0, 2 * FIRST):
                die_within(0.01, how)
            before = len(changes)
            training.step(step)
            if len(changes) > before or step == 2 * FIRST - 1:
                print(json.dumps([step, changes[-1], training.hash()]))
        time.sleep(10 if me == 0 else 0)
        print(json.dumps([STEPS - 1, changes[-1], training.hash()]))

    one, other = run_group(4, train, 60, killed={0, 1})
    assert one == other
    (first, three, _), (until, _, middle), (second, two, _), (last, _, end) = map(json.loads, one.splitlines())
    assert (first, three, two) == (FIRST, [0, 2, 3], [2, 3])

    def fresh(members: list[int], begin: int, before: list[int], until: int) -> str:
        def body(comm: pycoll.Communicator) -> None:
            training = Sharded(comm, members[comm.rank], **options)
            training.load_all([tmp_path / f"{member}.{begin}" for member in before])
            for step in range(begin, until + 1):
                training.step(step)
            print(training.hash())

        (result,) = set(run_group(len(members), body, 60))
        return result.strip()

    assert fresh(three, first, [0, 1, 2, 3], until) == middle
    assert fresh(two, second + 1, two, last) == end  # the lost one's gradients may still be in the step before


def test_sharded_without_failures() -> None:
    """All is as without on_failure, also after a rank has loaded its own state."""

    def body(comm: pycoll.Communicator) -> None:
        hashes = []
        for options in ({}, {"on_failure": "continue"}):
            training = Sharded(comm, comm.rank, **options)
            for step in range(6):
                if step == 3:
                    training.optimizer.load_state_dict(training.optimizer.state_dict())
                training.step(step)
            hashes.append(training.hash())
        assert hashes[0] == hashes[1]

    run_group(3, body, 60)


def test_who_keeps_the_state_is_lost_as_well() -> None:
    stepped = Flags()

    def body(comm: pycoll.Communicator) -> None:
        training = Sharded(comm, comm.rank, on_failure="continue")
        training.step(0)
        stepped.set(comm.rank)
        if comm.rank in (1, 2):
            stepped.wait(0, 1, 2, 3)
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(pycoll.Error, match=r"ranks 1, 2 are lost, and with them .* restart from a snapshot"):
            training.step(1)

    run_group(4, body, 60, killed={1, 2})


def with_other(comm: pycoll.Communicator, kind: Any, **options: Any) -> Training:
    """The same training with another optimizer, whose rank 1 is lost within a few steps from FIRST on."""
    training = Training(comm, comm.rank, None)
    training.optimizer.close()
    inner = torch.optim.SGD(training.model.parameters(), 0.05)
    training.optimizer = kind(inner, comm=comm, **options, on_failure="continue")
    for step in range(STEPS):
        if (comm.rank, step) == (1, FIRST):
            die_within(0.01, 1)
        training.step(step)
    time.sleep(10 if comm.rank == 1 else 0)
    return training


LOCAL: list[dict[str, Any]] = [{}, {"codec": pycoll.Int8()}, {"fragments": 2, "delay": 2}]


@pytest.mark.sweep
@pytest.mark.parametrize(("kind", "how"), [*(("DiLoCo", how) for how in range(len(LOCAL))), ("SparseLoCo", 2)])
def test_local(kind: str, how: int) -> None:
    """Those that are left have the same parameters after the next agreement."""

    def body(comm: pycoll.Communicator) -> None:
        changes: list[list[int]] = []
        training = with_other(comm, getattr(pycoll, kind), sync_every=4, on_members=changes.append, **LOCAL[how])
        training.optimizer.synchronize()
        assert changes == [[0, 2]]
        print(training.hash())

    one, other = run_group(3, body, 60, killed={1})
    assert one == other


@pytest.mark.sweep
@pytest.mark.parametrize("options", [{}, {"overlap": True}, {"codec": pycoll.Int8(), "topology": gossip.Ring()}])
def test_gossip(options: dict[str, Any]) -> None:
    """Also where some are ahead of others: a ring's news take their time."""

    def body(comm: pycoll.Communicator) -> None:
        changes: list[list[int]] = []
        training = with_other(comm, gossip.GossipOptimizer, on_members=changes.append, **options)
        assert training.optimizer.consensus_distance() < 1
        training.optimizer.average()
        assert changes == [[0, 2, 3, 4]]
        print(training.hash())

    hashes = set(run_group(5, body, 60, killed={1}))
    assert len(hashes) == 1


@pytest.mark.parametrize("codec", [None, pycoll.TopK(0.05)])
@pytest.mark.extended
def test_ddp(codec: Any, tmp_path: Path) -> None:
    """Its hook averages over those that are left, with the bits of a fresh run of them where nothing is kept."""

    def train(comm: pycoll.Communicator, members: list[int], begin: int, name: str) -> None:
        me, changes = members[comm.rank], []
        warnings.filterwarnings("ignore", ".* of raw gradients")  # Outputs are compared, and only rank 0 warns.
        dist.init_process_group("gloo", f"file://{tmp_path}/{name}", rank=comm.rank, world_size=comm.size)
        training = Training(comm, me, None)
        training.optimizer.close()
        training.optimizer = torch.optim.SGD(training.model.parameters(), 0.05)
        if begin:
            training.load(tmp_path / f"{me}.{begin}", comm)
        model = training.model = torch.nn.parallel.DistributedDataParallel(training.model, broadcast_buffers=False)
        state = pycoll.torch.state(codec=codec, on_failure="continue", on_members=changes.append)
        model.register_comm_hook(state, pycoll.torch.compress_hook)
        for step in range(begin, STEPS):
            if (me, step) == (1, FIRST):
                os.kill(os.getpid(), signal.SIGKILL)
            if step == FIRST:
                torch.save([model.module.state_dict(), training.optimizer.state_dict()], tmp_path / f"{me}.{step}")
            training.step(step)
        assert changes == ([] if begin else [[0, 2]])
        print(training.hash(), flush=True)
        os._exit(0)  # gloo waits for the dead

    (result,) = set(run_group(3, lambda comm: train(comm, [0, 1, 2], 0, "all"), 60, killed={1}))
    if codec is None:
        again = run_group(2, lambda comm: train(comm, [0, 2], FIRST, "left"), 60)
        assert again == [result] * 2


@pytest.mark.extended
def test_snapshots_after_a_loss(tmp_path: Path) -> None:
    """Those that are left make another Snapshot, which loads on any number of ranks."""

    def train(comm: pycoll.Communicator) -> None:
        me, changes = comm.rank, []
        training = Sharded(comm, me, on_failure="continue", on_members=changes.append)

        def snapshots() -> pycoll.Snapshot:
            return pycoll.Snapshot(training.model, training.optimizer, directory=tmp_path / "saved", comm=comm)

        snapshot = snapshots()
        for step in range(STEPS):
            if (me, step) == (1, FIRST):
                os.kill(os.getpid(), signal.SIGKILL)
            before = len(changes)
            training.step(step)
            if len(changes) > before:
                with contextlib.suppress(pycoll.PeerFailed):
                    snapshot.close()
                comm = comm.shrink()
                snapshot = snapshots()
            if step % 4 == 3:
                snapshot.save(step + 1)
        snapshot.close()
        print(training.hash())

    (result,) = set(run_group(3, train, 60, killed={1}))

    def load(comm: pycoll.Communicator) -> None:
        training = Sharded(comm, comm.rank)
        snapshot = pycoll.Snapshot(training.model, training.optimizer, directory=tmp_path / "saved", comm=comm)
        assert snapshot.load() == STEPS
        print(training.hash())

    assert set(run_group(4, load, 60)) == {result}
