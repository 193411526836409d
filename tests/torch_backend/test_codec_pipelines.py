"""Stages of torch.distributed.pipelining under FSDP2, with PYCOLL_CODEC and with compress_fsdp."""

import contextlib
import copy
import functools
import io
import os
import warnings

import pytest

torch = pytest.importorskip("torch", "2.13")
pytest.importorskip("torch._dynamo")  # Each forked rank would import it anew.
import torch.distributed as dist  # noqa: E402
import torch.distributed.checkpoint as dcp  # noqa: E402
from support import torch_ranks  # noqa: E402
from support.links import pretend_rate  # noqa: E402
from support.namespaces import missing, run_on_hosts  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed import pipelining  # noqa: E402
from torch.distributed._composable.replicate_with_fsdp import replicate  # noqa: E402
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402

import _pycoll_startup.torch  # noqa: E402
import pycoll.torch  # noqa: E402
import pycoll.torch.fsdp.default_fsdp  # noqa: E402

WIDTH, MICRO_BATCHES = 64, 4
ONE, LOOP, V = [(0,), (1,)], [(0, 2), (1, 3)], [(0, 3), (1, 2)]  # the stages of a pipeline's two ranks
SCHEDULES = {
    "GPipe": ONE,
    "1F1B": ONE,
    "Interleaved1F1B": LOOP,
    "InterleavedZeroBubble": LOOP,
    "ZBVZeroBubble": V,
    "DualPipeV": V,
}


class Pipeline:
    """This rank's stages. All stages have the same names for their parameters, and each layer is wrapped."""

    def __init__(self, name, mesh, kind):
        torch.manual_seed(list(SCHEDULES).index(name))  # Equal gradients in one job would look like those of copies.
        self.indices = SCHEDULES[name][mesh.get_local_rank("stage")]
        count = 2 * len(self.indices)
        net = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)) for _ in range(count)))
        batches, self.exact = torch.randn(mesh["data"].size(), 8, WIDTH), copy.deepcopy(net)
        nn.functional.mse_loss(self.exact(batches), batches).backward()
        self.x, self.parts = batches[mesh.get_local_rank("data")], [net[index] for index in self.indices]
        self.is_first, self.is_last = 0 in self.indices, count - 1 in self.indices
        # Under a schedule that splits its backward passes, torch loses the gradients of a layer that is resharded.
        wrap = replicate if kind == "replicate" else functools.partial(fully_shard, reshard_after_forward=False)
        for module in (module for part in self.parts for module in (*part, part)):
            wrap(module, mesh=mesh["data", "shard"] if kind == "hsdp" else mesh["data"])
        cpu, group = torch.device("cpu"), mesh.get_group("stage")
        stages = [pipelining.PipelineStage(net[index], index, count, cpu, group=group) for index in self.indices]
        schedule = getattr(pipelining, f"Schedule{name}")
        self.schedule = schedule(stages if count > 2 else stages[0], MICRO_BATCHES, loss_fn=nn.functional.mse_loss)

    def step(self):
        """Returns the gradient of each matrix."""
        for part in self.parts:
            part.zero_grad()
        self.schedule.step(*[self.x] * self.is_first, target=self.x if self.is_last else None)
        return [layer.weight.grad.full_tensor() for part in self.parts for layer in part]

    def errors(self):
        """Of a step's gradients, relative to the exact mean."""
        wanted = [layer.weight.grad for index in self.indices for layer in self.exact[index]]
        return [float((got - exact).norm() / exact.norm()) for got, exact in zip(self.step(), wanted, strict=True)]


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.parametrize(
    ("codec", "kinds", "replaces_gloo"),
    [
        ("int8", ["fsdp", "hsdp", "replicate"], "1"),
        pytest.param("auto", ["hsdp", "replicate", "fsdp"], "1", marks=pytest.mark.slow),
        pytest.param("auto", ["replicate", "fsdp", "hsdp"], "0", marks=pytest.mark.extended),
    ],
)
def test_the_option_compresses_every_stage_once_a_step(codec, kinds, replaces_gloo):
    def check(name, mesh, kind):
        pipeline = Pipeline(name, mesh, kind)
        assert max(pipeline.errors()) < 1e-5, name  # This step looks for copies.
        errors = [pipeline.errors() for _ in range(3)][-1]
        assert 1e-4 < min(errors) <= max(errors) < (0.03 if codec == "int8" else 1), (name, errors)
        for part in pipeline.parts:
            groups = pycoll.torch.fsdp.groups_of(part)[0][1]._pycoll_state._groups
            assert [(each.all_reduce._passes if each.all_reduce else each.passes).count for each in groups] == [3, 3]

    def rank_main(rank):
        os.environ.update(PYCOLL_CODEC=codec, GLOO_SOCKET_IFNAME="eth0", PYCOLL_REPLACE_GLOO=replaces_gloo)
        _pycoll_startup.torch.register()
        dist.init_process_group("gloo")
        mesh = init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("data", "shard", "stage"))
        with contextlib.redirect_stderr(io.StringIO()) as text, pretend_rate(1e4):
            for name, kind in zip(SCHEDULES, 2 * kinds, strict=True):
                check(name, mesh, kind)
        assert text.getvalue().count("gathers its weights between hosts uncompressed") == (rank < 2)
        assert "stays as it is" not in text.getvalue()
        dist.barrier()

    run_on_hosts((0, 0, 1, 1), rank_main)


@pytest.mark.parametrize(("order", "name"), [(("stage", "data"), "Interleaved1F1B"), (("data", "stage"), "GPipe")])
def test_each_stage_resumes_with_its_own_residuals(tmp_path, order, name):
    def start():
        sizes = {"stage": 2, "data": dist.get_world_size() // 2}
        pipeline = Pipeline(name, init_device_mesh("cpu", tuple(map(sizes.get, order)), mesh_dim_names=order), "fsdp")
        return pipeline, pycoll.torch.compress_fsdp(nn.ModuleList(pipeline.parts))

    def save_and_resume(_):
        pipeline, state = start()
        assert all(1e-3 < error < 0.5 for _ in range(2) for error in pipeline.errors())
        assert set(state.state_dict()["steps"].values()) == {2}
        dcp.save({"compression": state}, checkpoint_id=tmp_path / "dcp")
        dist.broadcast_object_list(full := [state.full_state_dict()])
        torch.save(own := state.state_dict(), tmp_path / f"{dist.get_rank()}.pt")
        wanted = pipeline.step()
        warnings.simplefilter("error", RuntimeWarning)
        for saved in own, *full, None:
            state.load_state_dict(saved) if saved else dcp.load({"compression": state}, checkpoint_id=tmp_path / "dcp")
            assert all(map(torch.equal, pipeline.step(), wanted, strict=True))

    def resume_on_more_ranks(_):
        (_, state), rank = start(), dist.get_rank()
        saved = [torch.load(tmp_path / f"{each}.pt") for each in range(4)]
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            state.load_state_dict(saved)
        is_kept = order[0] == "data"
        assert ["another stage" in str(each.message) for each in caught] == [True] * (not is_kept)
        wanted, got = saved[rank]["residuals"] if is_kept and rank < 4 else {}, state.state_dict()["residuals"]
        assert got.keys() == wanted.keys() and all(got[key].equal(1.5 * wanted[key]) for key in got)

    torch_ranks.run(4, save_and_resume)
    torch_ranks.run(6, resume_on_more_ranks)
