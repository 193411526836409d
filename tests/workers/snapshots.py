"""Snapshots of all kinds of training, on the ranks that took them."""

import functools
import json
import logging
import os
import resource
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import torch
from support import cases
from support.cases import Cases, raises

import pycoll

CASES = Cases()


def case(body: Callable[[Path], None]) -> Callable[[], None]:
    """A case that gets a new directory, the same on all ranks."""

    @functools.wraps(body)
    def run() -> None:
        new = tempfile.mkdtemp(prefix="pycoll-test-") if cases.RANK == 0 else None
        directory = Path(cases.comm.broadcast_object(new))
        try:
            body(directory)
            cases.comm.barrier()
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    return CASES.add(run)


class Training:
    """Of a small network whose ranks have all that can differ: dropout, running statistics, residuals, a schedule."""

    def __init__(self, kind: str) -> None:
        torch.manual_seed(1)
        layers = [torch.nn.Linear(32, 64), torch.nn.BatchNorm1d(64), torch.nn.Dropout(0.2), torch.nn.Linear(64, 8)]
        self.model = torch.nn.Sequential(*layers)
        self.optimizer = OPTIMIZERS[kind](torch.optim.AdamW(self.model.parameters(), lr=0.01), self.model)
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(
            getattr(self.optimizer, "optimizer", self.optimizer), 0.9
        )
        self.batches = pycoll.data.Batches(96, 12, cases.comm)
        torch.manual_seed(cases.RANK)

    def snapshot(self, directory: Path, **options) -> pycoll.Snapshot:
        return pycoll.Snapshot(
            self.model, self.optimizer, self.batches, directory, cases.comm, schedule=self.schedule, **options
        )

    def train(self, steps: int) -> None:
        data = torch.randn(96, 32, generator=torch.Generator().manual_seed(3))
        for _, mine in zip(range(steps), self.batches, strict=False):
            self.optimizer.zero_grad()
            self.model(data[mine]).square().mean().backward()
            self.optimizer.step()
            self.schedule.step()

    def numbers(self) -> list[torch.Tensor]:
        return [*(t.clone() for t in self.model.state_dict().values()), torch.rand(3)]


OPTIMIZERS = {
    "torch": lambda optimizer, model: optimizer,
    "distributed": lambda optimizer, model: pycoll.DistributedOptimizer(optimizer, model.named_parameters()),
    "compressed": lambda optimizer, model: pycoll.DistributedOptimizer(
        optimizer, model.named_parameters(), codec=pycoll.TopK(0.1)
    ),
    "sharded": lambda optimizer, model: pycoll.ShardedOptimizer(optimizer, model.named_parameters()),
    "diloco": lambda optimizer, model: pycoll.DiLoCo(
        optimizer, model.named_parameters(), sync_every=2, codec=pycoll.Int4()
    ),
}


@case
def training_goes_on_to_the_bit(directory: Path) -> None:
    for kind in OPTIMIZERS:
        first = Training(kind)
        snapshot = first.snapshot(directory / kind)
        assert snapshot.load() is None
        first.train(3)
        snapshot.save(3)
        first.train(4)  # while it is being written
        wanted = first.numbers()
        snapshot.close()
        again = Training(kind)
        snapshot = again.snapshot(directory / kind)
        assert snapshot.load() == 3
        again.train(4)
        for one, other in zip(wanted, again.numbers(), strict=True):
            assert torch.equal(one, other), kind
        snapshot.close()


@case
def what_all_ranks_have_is_written_once(directory: Path) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(100, 100) for _ in range(6)))
    optimizer = torch.optim.AdamW(model.parameters())
    for p in model.parameters():
        p.grad = torch.ones_like(p)
    optimizer.step()
    state = 3 * sum(p.nbytes for p in model.parameters())
    for each in (optimizer, pycoll.DistributedOptimizer(optimizer, model.named_parameters(), cases.comm)):
        place = directory / type(each).__name__
        snapshot = pycoll.Snapshot(model, each, None, place, cases.comm)
        snapshot.save(0)
        snapshot.close()
        sizes = [path.stat().st_size for path in place.glob("*/*.distcp")]
        assert len(sizes) == cases.SIZE
        assert state < sum(sizes) < 1.5 * state, (sizes, state)  # torch adds a kilobyte to a tensor
        assert max(sizes) < 1.3 * min(sizes), sizes


@case
def torch_reads_it_alone(directory: Path) -> None:
    import torch.distributed.checkpoint.format_utils as formats

    model = torch.nn.Linear(3, 2)
    cases.comm.broadcast(model.weight.detach())
    snapshot = pycoll.Snapshot(model, directory=directory, comm=cases.comm)
    snapshot.save(7)
    snapshot.close()
    formats.dcp_to_torch_save(directory / "000001-step-7", directory / f"{cases.RANK}.pt")
    loaded = torch.load(directory / f"{cases.RANK}.pt")["model"]["weight"]
    assert torch.equal(loaded, model.weight)


@case
def batches_taken_ahead_are_taken_again(directory: Path) -> None:
    """As by the workers of a DataLoader."""
    batches = pycoll.data.Batches(60, 6, cases.comm)
    snapshot = pycoll.Snapshot(data=batches, directory=directory, comm=cases.comm)
    mine = list(batches)
    snapshot.save(4, batches=4)
    assert snapshot.load() == 4
    assert list(batches) == mine[4:]
    snapshot.close()


@case
def old_ones_go_when_newer_ones_are_complete(directory: Path) -> None:
    model = torch.nn.Linear(3, 2)
    snapshot = pycoll.Snapshot(model, directory=directory, comm=cases.comm, keep=2)
    for step in (5, 6, 7):
        snapshot.save(step)
    snapshot.wait()
    cases.comm.barrier()
    assert sorted(os.listdir(directory)) == ["000002-step-6", "000003-step-7"]
    cases.comm.barrier()
    snapshot.save(3)  # an older step, but the newest snapshot
    assert snapshot.load() == 3
    snapshot.close()


@case
def damage_is_named_and_the_one_before_is_loaded(directory: Path) -> None:
    def cut(path: Path) -> None:
        os.truncate(path, path.stat().st_size // 2)

    def flip(path: Path) -> None:
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)

    harms = [
        (cut, "__1_0.distcp", "bytes, wanted"),
        (flip, "__1_0.distcp", "is damaged: its checksum is"),
        (flip, ".metadata", "is damaged"),
        (cut, "manifest.json", "no valid manifest"),
        (Path.unlink, "__0_0.distcp", "__0_0.distcp is missing"),
    ]
    for i, (harm, file, said) in enumerate(harms):
        place, model = directory / str(i), torch.nn.Linear(30, 20)
        snapshot = pycoll.Snapshot(model, directory=place, comm=cases.comm)
        for step in (1, 2):
            torch.nn.init.constant_(model.weight, step)
            snapshot.save(step)
        snapshot.wait()
        if cases.RANK == 0:
            harm(place / "000002-step-2" / file)
        heard: list[logging.LogRecord] = []
        handler = logging.Handler()
        handler.emit = heard.append  # type: ignore[method-assign]
        logging.getLogger("pycoll").addHandler(handler)
        assert snapshot.load() == 1
        assert (model.weight == 1).all()
        logging.getLogger("pycoll").removeHandler(handler)
        assert [said in record.getMessage() for record in heard] == [True] * (cases.RANK == 0)
        if cases.RANK == 0:
            harm(place / "000001-step-1" / file)
        raises(pycoll.Error, said, snapshot.load)
        snapshot.close()


@case
def a_disk_that_refuses_is_named_on_all_ranks(directory: Path) -> None:
    model = torch.nn.Linear(300, 200)
    snapshot = pycoll.Snapshot(model, directory=directory, comm=cases.comm)
    snapshot.save(1)
    snapshot.wait()
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    if cases.RANK == 1:
        resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, before[1]))
    snapshot.save(2)
    cause = raises(pycoll.Error, f"step 2 was not saved, {directory} is unchanged", lambda: snapshot.save(3))
    assert "rank 1 could not write to" in cause
    assert "File too large" in cause
    resource.setrlimit(resource.RLIMIT_FSIZE, before)
    cases.comm.barrier()
    assert os.listdir(directory) == ["000001-step-1"]
    cases.comm.barrier()
    snapshot.save(3)
    assert snapshot.load() == 3
    snapshot.close()


@case
def wrong_arguments_are_named_on_all_ranks(directory: Path) -> None:
    model = torch.nn.Linear(3, 2)

    def make(where: Path = directory, **options) -> pycoll.Snapshot:
        return pycoll.Snapshot(model, directory=where, comm=cases.comm, **options)

    raises(pycoll.InvalidArgument, "No such file or directory", lambda: make(directory / "not" / "there"))
    (directory / "file").write_text("")
    raises(pycoll.InvalidArgument, "cannot write to the directory", lambda: make(directory / "file"))
    raises(pycoll.MismatchError, "the directory is", lambda: make(directory / f"of rank {cases.RANK}"))
    raises(pycoll.InvalidArgument, "keep is 0", lambda: make(keep=0))
    raises(pycoll.InvalidArgument, "kep is of type int, wanted something with state_dict", lambda: make(kep=1))
    raises(pycoll.MismatchError, "what is saved", lambda: make(**({"other": model} if cases.RANK else {})))
    snapshot = make()
    snapshot.save(cases.RANK)
    raises(pycoll.MismatchError, "the step is", snapshot.wait)
    raises(pycoll.InvalidArgument, "step is -1", lambda: snapshot.save(-1))
    snapshot.save(4)
    assert snapshot.load() == 4
    snapshot.close()


@case
def the_manifest_is_for_other_tools_too(directory: Path) -> None:
    snapshot = pycoll.Snapshot(torch.nn.Linear(3, 2), directory=directory, comm=cases.comm)
    snapshot.save(1)
    snapshot.close()
    about = json.loads((directory / "000001-step-1" / "manifest.json").read_text())
    assert (about["step"], about["ranks"], len(about["files"])) == (1, cases.SIZE, cases.SIZE + 1)
