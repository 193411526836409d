"""Models that are wrapped, sharded, without storage or partly frozen, in snapshots, handovers, servers and clients."""

import importlib
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.growing_training import run
from support.launch import run_group

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll import federated, loopback  # noqa: E402

for _name in ("torch._dynamo", "pycoll.elastic.snapshot"):  # once for all forked ranks
    importlib.import_module(_name)


def network() -> Any:
    return torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Tanh(), torch.nn.Linear(5, 3))


def save(folder: Path, *things: Any) -> None:
    taken = pycoll.Snapshot(*things, directory=folder)
    try:
        taken.save(1)
    finally:
        taken.close()


def load(folder: Path, *things: Any, comm: Any = None) -> None:
    taken = pycoll.Snapshot(*things, directory=folder, comm=comm)
    try:
        assert taken.load() == 1
    finally:
        taken.close()


class Versioned(torch.nn.Module):
    """Has a part that is called as DistributedDataParallel calls its own."""

    _version = 7

    def __init__(self) -> None:
        super().__init__()
        self.weight, self.module = torch.nn.Parameter(torch.rand(3, 4)), torch.nn.Linear(4, 3)

    def _load_from_state_dict(self, state: Any, prefix: str, metadata: Any, *others: Any) -> None:
        self.loaded_version = metadata.get("version")
        super()._load_from_state_dict(state, prefix, metadata, *others)


@pytest.mark.slow
def test_a_snapshot_loads_with_and_without_wrappers(tmp_path: Path) -> None:
    def compiled(model: Any) -> Any:
        return torch.compile(model, backend="eager")

    def body(_: Any) -> None:
        dist.init_process_group("pycoll", f"file://{tmp_path}/store", rank=0, world_size=1)
        ddp = torch.nn.parallel.DistributedDataParallel
        wrappers = [lambda model: model, ddp, lambda model: compiled(ddp(model))]
        for i, then in enumerate(wrappers):
            save(tmp_path / str(i), then(first := Versioned()))
            for now in wrappers:
                load(tmp_path / str(i), now(second := Versioned()))
                assert (
                    all(map(torch.equal, first.parameters(), second.parameters(), strict=True))
                    and second.loaded_version == 7
                )
        with pytest.raises(RuntimeError, match="Missing key"):
            load(tmp_path / "1", network())

    run_group(1, body)


@pytest.mark.slow
def test_dtensors_resume_as_they_were_sharded_or_are_refused(tmp_path: Path) -> None:
    def make() -> tuple[Any, Any]:
        model = fully_shard(network())
        return model, torch.optim.Adam(model.parameters(), 0.1)

    def backward(comm: Any, model: Any) -> None:
        model(torch.ones(2, 4) + comm.rank).square().sum().backward()

    def refused(words: str, folder: str, model: Any) -> None:
        before = repr(list(model.parameters()))
        with pytest.raises(pycoll.InvalidArgument, match=f"{words}.*torch.distributed.checkpoint"):
            load(tmp_path / folder, model)
        assert repr(list(model.parameters())) == before

    def two(comm: Any) -> None:
        dist.init_process_group("pycoll", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        whole, resumed = make(), make()
        taken = pycoll.Snapshot(*whole, directory=tmp_path / "sharded")
        backward(comm, whole[0])
        whole[1].step()
        backward(comm, whole[0])  # These gradients are saved too.
        taken.save(1)
        taken.close()
        load(tmp_path / "sharded", *resumed)
        for model, optimizer in (whole, resumed):
            backward(comm, model)
            optimizer.step()
        for first, second in zip(whole[0].parameters(), resumed[0].parameters(), strict=True):
            assert torch.equal(first.full_tensor(), second.full_tensor())
        save(tmp_path / "plain", network())
        refused("got a DTensor .* wanted a plain tensor", "sharded", network())
        refused("got a plain tensor .* wanted a DTensor", "plain", make()[0])
        for use in USES:
            with pytest.raises(pycoll.InvalidArgument, match=r"'0.weight' .*is a DTensor"):
                use(whole[0])

    def one(_: Any) -> None:
        refused("DTensors .* of 2 ranks", "sharded", network())
        with pytest.raises(pycoll.InvalidArgument, match=r"DTensors .* of 2 ranks"):
            load(tmp_path / "sharded", None, torch.optim.Adam(network().parameters()))

    run_group(2, two)
    run_group(1, one)


class Holder:
    """Keeps the tensor that it is given."""

    def __init__(self) -> None:
        self.tensor = fully_shard(network())[0].weight.detach()

    def state_dict(self) -> dict[str, Any]:
        return {"tensor": self.tensor}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.tensor = state["tensor"]


@pytest.mark.slow
def test_dtensors_outside_the_model_get_a_live_mesh(tmp_path: Path) -> None:
    def body(comm: Any) -> None:
        dist.init_process_group("pycoll", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        saved, resumed = Holder(), Holder()
        mesh = resumed.tensor.device_mesh
        with closing(pycoll.Snapshot(network(), directory=tmp_path / "run", other=saved)) as snapshot:
            snapshot.save(1)
        with closing(pycoll.Snapshot(network(), directory=tmp_path / "run", other=resumed)) as snapshot:
            assert snapshot.load() == 1
        assert resumed.tensor.device_mesh is mesh
        assert torch.equal(resumed.tensor.full_tensor(), saved.tensor.full_tensor())

    run_group(2, body)


def test_gradients_that_cannot_be_saved_are_refused(tmp_path: Path) -> None:
    def body(comm: Any) -> None:
        dist.init_process_group("pycoll", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        whole, sharded = network(), fully_shard(network())
        averaging = pycoll.DistributedOptimizer(torch.optim.SGD(whole.parameters()), whole.named_parameters())
        for model, optimizer in ((whole, averaging), (sharded, torch.optim.SGD(sharded.parameters()))):
            taken = pycoll.Snapshot(model, optimizer, directory=tmp_path / type(optimizer).__name__)
            sharded.set_requires_gradient_sync(False)
            model(torch.ones(2, 4)).sum().backward()
            with pytest.raises(pycoll.InvalidArgument, match=r"call save\(\) after step\(\)"):
                taken.save(0)
            if model is sharded:
                sharded.set_requires_gradient_sync(True)
                model(torch.ones(2, 4)).sum().backward()
            optimizer.step()
            taken.save(1)
            taken.close()

    run_group(2, body)


def test_a_conjugated_weight_is_saved_and_handed_over(tmp_path: Path) -> None:
    def body(comm: Any, me: int, _: Any) -> None:
        wanted = torch.tensor([1 - 2j, 3 - 4j])
        model = torch.nn.ParameterList([(wanted.conj().resolve_conj() * (me == 0)).conj()])
        assert model[0].is_conj()
        handover, step = pycoll.Handover(model, comm=comm), 0
        while handover.comm.size < 2:
            step = handover.grow(step)
        assert torch.equal(model[0], wanted)
        taken = pycoll.Snapshot(model, directory=tmp_path, comm=handover.comm)
        taken.save(1)
        model[0].detach().zero_()
        assert taken.load() == 1 and torch.equal(model[0], wanted)

    run(1, 1, body)


USES = [
    pycoll.Handover,
    lambda model: federated.TorchClients(model, torch.nn.functional.mse_loss, []),
    lambda model: pycoll.PSOptimizer(torch.optim.SGD(model.parameters()), model.named_parameters()),
]


def test_freed_and_meta_parameters_are_refused(tmp_path: Path) -> None:
    def body(_: Any) -> None:  # in a process of its own, which reading freed storage would end
        freed = network()
        freed[0].weight.untyped_storage().resize_(0)
        for model, words in ((freed, "storage was freed"), (network().to("meta"), "meta")):
            for use in (*USES, lambda model: save(tmp_path, model)):
                with pytest.raises(pycoll.InvalidArgument, match=f"'0.weight' .*{words}"):
                    use(model)
        model = network()
        server = pycoll.ParameterServer(torch.optim.SGD(model.parameters()), model.named_parameters())
        with server, pytest.raises(pycoll.InvalidArgument, match="storage was freed"):
            server.push({"0.weight": freed[0].weight})

    run_group(1, body)


def test_a_parameter_server_only_broadcasts_frozen_float8() -> None:
    def body(comm: Any) -> None:
        model = torch.nn.Linear(4, 1, bias=False)
        model.base = torch.nn.Parameter(torch.full((4,), comm.rank + 1.0).to(torch.float8_e4m3fn), False)
        inner = torch.optim.SGD([model.base, model.weight], 0.5, momentum=0.9)
        with pycoll.PSOptimizer(inner, model.named_parameters(), comm) as optimizer:
            before = model.weight.detach().clone()
            model(model.base.float()).sum().backward()
            optimizer.step()
            optimizer.load_state_dict(state := optimizer.state_dict())
            assert list(state["state"]) == [1] and torch.equal(model.weight, before - 0.5)
            assert model.base.float().tolist() == [1] * 4
            model.base.requires_grad_().grad = model.base.detach().clone()
            with pytest.raises(pycoll.InvalidArgument, match="'base', wanted none"):
                optimizer.step()

    loopback.run(2, body, timeout=60)
