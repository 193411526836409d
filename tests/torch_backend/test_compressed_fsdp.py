"""FSDP2 with codecs: its bytes, how near it stays to plain FSDP2, and its checkpoints."""

import copy
import io
import math
import warnings
from contextlib import closing
from functools import partial
from typing import Any

import pytest
from support import torch_ranks
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # optimizers import it, and forked ranks would each do so again
import torch.distributed as dist  # noqa: E402
import torch.distributed.checkpoint as dcp  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard  # noqa: E402
from torch.distributed.tensor import Shard  # noqa: E402

import pycoll  # noqa: E402
from pycoll.torch import compress_fsdp  # noqa: E402

BF16 = MixedPrecisionPolicy(torch.bfloat16)
VERSION_3 = ("version", "rank", "ranks", "step", "steps", "scales", "residuals")
WORDS, WIDTH = 51, 64  # Rows do not divide evenly over ranks.


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 254), nn.Linear(254, WIDTH)
        self.spare, self.uses_spare = nn.Linear(WIDTH, WIDTH), True

    def forward(self, x: Any) -> Any:
        self.seen = {name: parameter.detach().float().clone() for name, parameter in self.named_parameters()}
        x = x + self.down(self.up(self.norm(x)).tanh())
        return x + self.spare(x) if self.uses_spare else x


class Run:
    """A model with tied weights, sharded with these options. codecs: of compress_fsdp(); None: plain FSDP2."""

    def __init__(self, codecs: Any = (), change: Any = None, shape: Any = None, **options: Any) -> None:
        torch.manual_seed(0)
        self.block = Block()
        self.model = nn.Sequential(nn.Embedding(WORDS, WIDTH), self.block, nn.Linear(WIDTH, WORDS, bias=False))
        self.model[2].weight = self.model[0].weight
        nn.init.normal_(self.model[0].weight, std=0.05)
        if change:
            change(self.block)
        names = ("replicas", "shards") if shape else None
        mesh = init_device_mesh("cpu", shape or (dist.get_world_size(),), mesh_dim_names=names)
        for part in (self.block, self.model):
            fully_shard(part, mesh=mesh, **options)
        self.state: Any = None if codecs is None else compress_fsdp(self.model, *codecs)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)

    def loss(self, seed: int) -> Any:
        words = torch.randint(WORDS, (16,), generator=torch.Generator().manual_seed(10 * seed + dist.get_rank()))
        return nn.functional.cross_entropy(self.model(words).float(), words * 3 % WORDS)

    def train(self, steps: Any = range(3), passes: int = 1) -> Any:
        """Returns all parameters afterwards."""
        for step in steps:
            self.optimizer.zero_grad()
            for i in range(passes):
                self.model.set_requires_gradient_sync(i > 0 or passes == 1)
                self.loss(step * passes + i).backward()
            self.optimizer.step()
        return self.weights()

    def weights(self) -> Any:
        return torch.cat([p.full_tensor().detach().float().reshape(-1) for p in self.model.parameters()])


def off(codecs: Any, passes: int = 1, **options: Any) -> float:
    """How far training with the codecs ends from plain FSDP2's, as a share of the way."""
    plain, run = Run(None, **options), Run(codecs, **options)
    first, wanted = plain.weights(), plain.train(passes=passes)
    share = float((run.train(passes=passes) - wanted).norm() / (wanted - first).norm())
    run.state.close()
    return share


# A block of normal numbers has its largest near 3 sigma, so that int4 rounds by 3 / 7 / sqrt(12) = 0.12 sigma.
INT4 = 0.12


def freeze(block: Block) -> None:
    """As LoRA's models are: the frozen weights are of another type, so that FSDP gathers bytes."""
    block.table = nn.Parameter(torch.arange(6, dtype=torch.int8), requires_grad=False)  # All behind it is unaligned.
    block.frozen = nn.Parameter(torch.randn(40, 64).bfloat16(), requires_grad=False)
    block.up.requires_grad_(False)


@pytest.mark.slow
def test_it_trains_as_plain_fsdp_does() -> None:
    def body(_: Any) -> None:
        by_columns = {"shard_placement_fn": lambda p: Shard(p.dim() - 1)}
        for options in ({}, {"change": freeze}, by_columns):
            assert off(("f32", "f32"), **options) == 0, options
        assert off((None, None)) == 0
        for options in ({"mp_policy": BF16}, {"change": freeze}, {"passes": 3}):
            assert 0 < off((), **options) < INT4, options

    torch_ranks.run(2, body)


@pytest.mark.slow
def test_replicas_and_smaller_meshes_over_gloo() -> None:
    def body(comm: pycoll.Communicator) -> None:
        assert 0 < off((), reshard_after_forward=2) < INT4
        assert off(("f32", "f32"), shape=(2, 2), change=freeze) == 0
        assert 0 < off((), shape=(2, 2)) < INT4
        assert len(set(comm.allgather_object(Run(shape=(2, 2)).train().numpy().tobytes()))) == 1
        comm.barrier()

    run_group(4, body, timeout=120, op_timeout=60, backend="gloo")


@pytest.mark.slow
def test_a_codec_between_replicas(tmp_path: Any) -> None:
    def between(codec: Any, shape: Any = (2, 2)) -> Run:
        run = Run(None, shape=shape)
        run.state = compress_fsdp(run.model, None, None, replica_codec=codec)
        return run

    def accumulated(run: Run) -> Any:
        for step, uses in enumerate((True, False, True, True)):
            run.block.uses_spare = uses
            run.model.set_requires_all_reduce(step != 2)
            run.loss(step).backward()
        return {name: parameter.grad.full_tensor() for name, parameter in run.model.named_parameters()}

    def sent(run: Run) -> int:
        before = run.state.stats()["wire_bytes"]
        run.loss(0).backward()
        return run.state.stats()["wire_bytes"] - before

    def body(group: Any) -> None:
        warnings.simplefilter("error", RuntimeWarning)
        assert sent(between("f32", (4, 1))) > 6 * sent(between("int4", (4, 1)))
        with pytest.raises(pycoll.MismatchError, match="replica_codec"):
            between("int8" if dist.get_rank() else "int4")

        # On any mesh, what was averaged and what the residuals owe add up to the exact mean.
        run, resumed, resharded = between("sign"), between("sign"), Run()
        wanted, got = accumulated(Run(None, shape=(2, 2))), accumulated(run)
        dcp.save({"compression": run.state}, checkpoint_id=tmp_path)
        for each in (resumed, resharded):
            dcp.load({"compression": each.state}, checkpoint_id=tmp_path)
        residuals = resharded.state.state_dict()["residuals"]
        assert len(residuals) == 4
        for name, residual in residuals.items():
            dist.all_reduce(residual, dist.ReduceOp.AVG)
            torch.testing.assert_close(got[name] + residual, wanted[name])
        assert run.train().equal(resumed.train())
        with pytest.warns(RuntimeWarning, match="drops the saved residuals of HSDP's all-reduce"):
            between(None).state.load_state_dict(run.state.state_dict())

        # Neither has residuals for replicas, and both go on with the codec between them.
        wanted = Run(shape=(2, 2)).train(range(1))
        state = Run(shape=(2, 2)).state.state_dict()
        for saved in {key: state[key] for key in VERSION_3} | {"version": 3}, state | {"dense_replicas": True}:
            old = Run(shape=(2, 2))
            old.state.load_state_dict(saved)
            assert old.train(range(1)).equal(wanted) and old.state.state_dict()["shard_residuals"]

        closed = between("int4", (4, 1))
        closed.state.close()
        with pytest.raises(pycoll.Error, match="closed"):
            closed.loss(0).backward()

    torch_ranks.run(4, body)


def test_it_sends_less_than_half_of_what_bfloat16_does() -> None:
    def body(group: Any) -> None:
        def sent(run: Run, stats: Any) -> int:
            run.loss(0).backward()
            before = stats()["wire_bytes"]
            run.loss(1).backward()
            return stats()["wire_bytes"] - before

        run = Run(mp_policy=BF16)
        assert sent(Run(None, mp_policy=BF16), group.communicator.stats) > 2 * sent(run, run.state.stats)

    torch_ranks.run(2, body)


def test_no_parameter_is_rounded_by_the_scale_of_another() -> None:
    def unequal(block: Block) -> None:
        block.down.weight.data *= 1e-4

    def body(_: Any) -> None:
        run = Run(change=unequal)
        exact = {name: parameter.full_tensor().detach() for name, parameter in run.block.named_parameters()}
        run.block.unshard(async_op=True).wait()
        assert not run.block.up.weight.equal(exact["up.weight"])
        run.loss(0)
        for name, seen in run.block.seen.items():
            half_a_step = exact[name].abs().max() / 254 * 1.001 if seen.dim() == 2 else 0
            assert (seen - exact[name]).abs().max() <= half_a_step, name

    torch_ranks.run(2, body)


def test_residuals_follow_parameters_that_come_and_go() -> None:
    """What was averaged and what the residuals owe add up to the exact mean."""

    def body(_: Any) -> None:
        runs = Run(None), Run(("sign", None))
        for run in runs:
            run.model.set_gradient_divide_factor(4)
            run.block.set_gradient_divide_factor(4)
            for step, uses in enumerate((True, False, False, True)):
                run.block.uses_spare = uses
                run.loss(step).backward()
        residuals = runs[1].state.state_dict()["residuals"]
        assert sorted(residuals) == ["0.weight", "1.down.weight", "1.spare.weight", "1.up.weight"]
        for name, residual in residuals.items():
            dist.all_reduce(residual)
            wanted, got = (run.model.get_parameter(name).grad.full_tensor() for run in runs)
            assert residual.any()
            torch.testing.assert_close(got + residual, wanted)

    torch_ranks.run(2, body)


def test_a_skipped_step_leaves_nothing_in_the_residuals() -> None:
    def body(_: Any) -> None:
        gradients = []
        for overflows in (False, True):
            run, scaler = Run(), torch.amp.GradScaler("cpu", init_scale=512.0 if overflows else 256.0)
            if overflows:
                scaler.scale(run.loss(5) * 1e6).backward()
                scaler.update(256.0)
                run.optimizer.zero_grad()
            scaler.scale(run.loss(0)).backward()
            gradients.append(run.block.up.weight.grad.full_tensor())
        assert gradients[0].equal(gradients[1])

    torch_ranks.run(2, body)


@pytest.mark.slow
def test_it_resumes_bit_for_bit_and_on_other_ranks(tmp_path: Any) -> None:
    stochastic = pycoll.Int4(rounding="stochastic"), pycoll.Int8(rounding="stochastic")

    def owed(run: Run) -> Any:
        residual = run.state.state_dict()["residuals"].get("1.up.weight", torch.zeros(254, WIDTH))
        dist.all_reduce(residual, dist.ReduceOp.AVG)
        return residual

    def save(_: Any) -> None:
        for codecs, options in ((stochastic, {"shard_placement_fn": lambda p: Shard(p.dim() - 1)}), (("sign",), {})):
            whole, resumed, file = Run(codecs, **options), Run(codecs, **options), io.BytesIO()
            whole.train(range(2))
            torch.save(whole.state.state_dict(), file)
            resumed.model.load_state_dict(copy.deepcopy(whole.model.state_dict()))
            resumed.state.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
            assert whole.train(range(2, 4)).equal(resumed.train(range(2, 4)))
        full, mean = whole.state.full_state_dict(), owed(whole)
        state = whole.state.state_dict()
        dcp.save({"app": [state], "old": {key: state[key] for key in VERSION_3}}, checkpoint_id=tmp_path / "dcp")
        if full:
            torch.save([full, mean], tmp_path / "full")

    def load(_: Any) -> None:
        run, (full, mean) = Run(), torch.load(tmp_path / "full")
        run.state.load_state_dict(full)
        torch.testing.assert_close(owed(run), mean)
        assert run.train().isfinite().all()
        assert all(0 < bucket["residual_norm"] < math.inf for bucket in run.state.stats()["buckets"])
        nested = {"app": [run.state.state_dict()]}
        dcp.load(nested, checkpoint_id=tmp_path / "dcp")
        run.state.load_state_dict(nested["app"][0])
        torch.testing.assert_close(owed(run), mean)
        with pytest.warns(RuntimeWarning, match=r"such as 'old\.residuals.*not saved by rank"):
            dcp.load({"old": Run().state}, checkpoint_id=tmp_path / "dcp")

    torch_ranks.run(2, save)
    torch_ranks.run(3, load)


def test_a_snapshot_finds_the_residuals_of_its_model(tmp_path: Any) -> None:
    def body(group: Any) -> None:
        def snapshot(model: Any, folder: str, step: int | None = None) -> None:
            with closing(pycoll.Snapshot(model, directory=tmp_path / folder, comm=group.communicator)) as made:
                made.load() if step is None else made.save(step)

        def hooked(*, has_names: bool = True) -> Any:
            net = nn.Linear(WIDTH, WIDTH)
            model = nn.parallel.DistributedDataParallel(net)
            state = pycoll.torch.state("int4", named_parameters=net.named_parameters() if has_names else ())
            model.register_comm_hook(state, pycoll.torch.compress_hook)
            model(torch.randn(2, WIDTH) + dist.get_rank()).square().sum().backward()
            return model, state

        whole, resumed = Run(), Run()
        del whole.state, resumed.state
        whole.train(range(1))
        snapshot(whole.model, "fsdp", 1)
        snapshot(resumed.model, "fsdp")
        assert whole.train(range(1, 2)).equal(resumed.train(range(1, 2)))

        (first, saved), (second, loaded), (unnamed, _) = hooked(), hooked(), hooked(has_names=False)
        snapshot(first, "ddp", 1)
        snapshot(second.module, "ddp")
        assert saved.state_dict()["residuals"]["weight"].equal(loaded.state_dict()["residuals"]["weight"])
        with pytest.warns(RuntimeWarning, match="pass named_parameters"):
            snapshot(unnamed, "unnamed", 2)
        with pytest.warns(RuntimeWarning, match="finds no residuals"):
            snapshot(second, "unnamed")

    torch_ranks.run(2, body)


def test_wrong_arguments() -> None:
    def body(_: Any) -> None:
        with pytest.raises(pycoll.InvalidArgument, match=r"got a Linear without sharded parameters"):
            compress_fsdp(nn.Linear(2, 2))
        compress = partial(compress_fsdp, Run(None).model)
        with pytest.raises(pycoll.InvalidArgument, match=r"rank 1 got codec='powersgd:2', wanted a codec that"):
            compress("powersgd:2" if dist.get_rank() else "int4")
        with pytest.raises(pycoll.InvalidArgument, match=r"wanted one that rounds every weight"):
            compress(weight_codec="topk:0.1")
        with pytest.raises(pycoll.MismatchError, match=r"weight_codec"):
            compress(weight_codec="fp8" if dist.get_rank() else "int8")

    torch_ranks.run(2, body)
