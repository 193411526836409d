"""ShardedOptimizer with codecs for gradients and for weights. Its loops and precisions: test_training_table.py."""

import copy
import os
import signal
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # optimizers import it, and forked ranks would each do so again

import pycoll  # noqa: E402

BOTH = {"codec": "int4", "weight_codec": "int8"}


class Run:
    """Matrices whose sizes are no multiples of a block, in two buckets."""

    def __init__(self, comm: pycoll.Communicator, inner: Any = torch.optim.AdamW, **options: Any) -> None:
        torch.manual_seed(0)
        self.comm, self.member = comm, comm.rank
        layers = torch.nn.Linear(41, 90), torch.nn.LayerNorm(90), torch.nn.Linear(90, 33), torch.nn.Linear(33, 35)
        self.model = torch.nn.Sequential(*layers)
        wrapped = inner(self.model.parameters(), 0.01)
        self.optimizer = pycoll.ShardedOptimizer(wrapped, self.model.named_parameters(), comm, 20_000, **options)

    def loss(self, step: int, layers: int = 4) -> Any:
        x = torch.randn(16, 41, generator=torch.Generator().manual_seed(100 * step + self.member))
        return (self.model[:layers](x)[:, :33] - x[:, :33]).square().mean()

    def train(self, steps: Any) -> Any:
        """Returns all parameters afterwards."""
        for step in steps:
            self.loss(step).backward()
            self.optimizer.clip_grad_norm_(1.0)
            self.optimizer.step()
        return self.weights()

    def weights(self) -> Any:
        return torch.cat([parameter.detach().reshape(-1) for parameter in self.model.parameters()])

    def exact(self) -> Any:
        """The parameters with their owners' lags."""
        lags = [torch.zeros(parameter.numel()) for parameter in self.model.parameters()]
        for number, (first, lag) in self.optimizer.state_dict()["pycoll"]["lags"].items():
            lags[number][first : first + len(lag)] = lag
        return self.weights() + self.comm.allreduce(torch.cat(lags))

    def owed(self) -> Any:
        residuals = self.optimizer.state_dict()["pycoll"]["residuals"]
        return self.comm.allreduce(torch.cat([residuals[name].reshape(-1) for name in sorted(residuals)]), "avg")


def on_ranks(size: int, body: Any, lost: Any = ()) -> list[str]:
    def rank(comm: pycoll.Communicator) -> None:
        torch.set_num_threads(1)
        body(comm)

    return run_group(size, rank, 120, killed=lost)


@pytest.mark.parametrize("size", [1, 3])
def test_models_stay_equal_and_near_the_exact_one_for_fewer_bytes(size: int) -> None:
    def body(comm: pycoll.Communicator) -> None:
        for options in ({}, {"shard_gradients": True, "split": "parameters"}):
            ends, sent = [], []
            for codecs in ({}, BOTH):
                run = Run(comm, torch.optim.SGD, **options, **codecs)
                first, before = run.weights(), run.optimizer.stats()["wire_bytes"]
                ends.append(run.train(range(6)))
                sent.append(comm.allreduce(torch.tensor(run.optimizer.stats()["wire_bytes"] - before)))
            assert len(set(comm.allgather_object(ends[1].numpy().tobytes()))) == 1
            # Int4 rounds by 0.12 sigma, and with feedback only the last of six steps' errors is left.
            assert 0 < (ends[1] - ends[0]).norm() < 0.12 / 6**0.5 * (ends[0] - first).norm()
            assert 2 * sent[1] <= sent[0]  # and not 5, since vectors and padding weigh much in so small a model

    on_ranks(size, body)


def test_owners_step_exact_weights_and_respect_changes_to_the_model() -> None:
    def body(comm: pycoll.Communicator) -> None:
        plain, run = Run(comm), Run(comm, weight_codec="sign")
        for step in range(4):
            for each in (plain, run):
                for parameter in each.model.parameters():  # gradients that do not depend on the weights
                    parameter.grad = torch.randn(parameter.shape, generator=torch.Generator().manual_seed(step))
                    parameter.data += step == 2
                each.optimizer.step()
        assert (run.weights() - plain.weights()).abs().max() > 1e-3
        torch.testing.assert_close(run.exact(), plain.weights())

    on_ranks(2, body)


def test_residuals_wait_out_steps_that_skip_their_parameter_or_overflow() -> None:
    def body(comm: pycoll.Communicator) -> None:
        run, scaler = Run(comm, codec="topk:0.1"), torch.amp.GradScaler("cpu", init_scale=256.0)

        def after(loss: Any) -> dict[str, Any]:
            run.optimizer.zero_grad()
            scaler.scale(loss).backward()
            run.optimizer.synchronize()
            scaler.step(run.optimizer)
            scaler.update()
            return run.optimizer.state_dict()["pycoll"]["residuals"]

        first = after(run.loss(0))
        overflowed = after(run.loss(1) * (torch.inf if comm.rank else 1))
        assert all(overflowed[name].equal(residual) for name, residual in first.items())
        shorter = after(run.loss(2, layers=3))
        assert shorter["3.weight"].equal(first["3.weight"]) and not shorter["0.weight"].equal(first["0.weight"])
        assert comm.allreduce(first["3.weight"].abs().sum()) > 0

    on_ranks(2, body)


@pytest.mark.slow
def test_it_resumes_bit_for_bit_and_on_other_ranks(tmp_path: Path) -> None:
    def save(comm: pycoll.Communicator) -> None:
        stochastic = {"codec": pycoll.Int4(rounding="stochastic"), "weight_codec": pycoll.Int4(rounding="stochastic")}
        signs = {"codec": "sign", "weight_codec": "sign", "shard_gradients": True}
        for options in (signs, {**stochastic, "on_failure": "continue"}, BOTH):
            whole = Run(comm, **options)
            whole.train(range(2))
            model, own = copy.deepcopy([whole.model.state_dict(), whole.optimizer.state_dict()])
            full = comm.broadcast_object(whole.optimizer.full_state_dict())
            wanted = whole.train(range(2, 4))
            for state in (own, full):
                resumed = Run(comm, **options)
                resumed.model.load_state_dict(model)
                resumed.optimizer.load_state_dict(state)
                assert resumed.train(range(2, 4)).equal(wanted), options
        torch.optim.AdamW(whole.model.parameters()).load_state_dict(full)
        snapshot = pycoll.Snapshot(whole.model, whole.optimizer, directory=tmp_path / "snapshots", comm=comm)
        snapshot.save(4)
        snapshot.close()
        torch.save([whole.exact(), whole.owed()], tmp_path / f"wanted{comm.rank}")
        with pytest.warns(RuntimeWarning, match="drops"):
            Run(comm).optimizer.load_state_dict(full)
        with pytest.warns(RuntimeWarning, match="residuals start from zero"):
            whole.optimizer.load_state_dict(comm.allgather_object(Run(comm).optimizer.state_dict()))

    def load(comm: pycoll.Communicator) -> None:
        run, (exact, owed) = Run(comm, **BOTH), torch.load(tmp_path / "wanted0")
        snapshot = pycoll.Snapshot(run.model, run.optimizer, directory=tmp_path / "snapshots", comm=comm)
        snapshot.load()
        snapshot.close()
        assert run.exact().equal(exact) and not run.weights().equal(exact)
        torch.testing.assert_close(run.owed(), owed)

    on_ranks(3, save)
    on_ranks(2, load)


@pytest.mark.parametrize("lost_in", ["backward", "gather"])
def test_survivors_go_on_with_the_exact_weights_and_their_own_residuals(lost_in: str) -> None:
    """The same as if the rank had left in order at that moment: nothing is sent twice, and no lag is lost."""

    def body(comm: pycoll.Communicator) -> None:
        warnings.filterwarnings("ignore", ".* of raw gradients")  # Outputs are compared, and only rank 0 warns.
        options = {"codec": "sign", "weight_codec": "sign", "on_failure": "continue"}
        control, run = Run(comm, torch.optim.SGD, **options), Run(comm, torch.optim.SGD, **options)
        survivors = comm.split(comm.rank == 1)
        for each in (control, run):
            each.train(range(2))
        run.optimizer.load_state_dict(run.optimizer.state_dict())  # Keepers have to be given the lags.
        for each in (control, run):
            each.train([2])
        control.train([3] if lost_in == "gather" else [])
        exact, state = control.exact(), comm.broadcast_object(control.optimizer.full_state_dict())
        with suppress(pycoll.PeerFailed):  # Who has passed it may be lost at once.
            comm.barrier()
        if comm.rank == 1:
            run.optimizer.register_step_post_hook(lambda *_: os.kill(os.getpid(), signal.SIGKILL))
            run.train([3]) if lost_in == "gather" else os.kill(os.getpid(), signal.SIGKILL)
        got = run.train([3])
        assert run.optimizer.members == ([0, 1, 2] if lost_in == "gather" else [0, 2])
        if lost_in == "gather":
            torch.testing.assert_close(got, exact)
        else:
            fresh = Run(survivors, torch.optim.SGD, **options)
            fresh.member, own = comm.rank, state["pycoll_ranks"][comm.rank]["pycoll"]
            own.update(rank=survivors.rank, ranks=2, lags={})
            fresh.optimizer.load_state_dict({"state": {}, "param_groups": state["param_groups"], "pycoll": own})
            fresh.model.load_state_dict(control.model.state_dict())
            fresh.loss(3).backward()
            fresh.optimizer.clip_grad_norm_(1.0)
            run.comm, fresh.comm = survivors, survivors
            torch.testing.assert_close(run.owed(), fresh.owed())
            fresh.optimizer.step()
            torch.testing.assert_close(run.exact() - exact, fresh.exact() - control.weights())
        print(run.train(range(4, 6)).tolist())

    one, other = on_ranks(3, body, {1})
    assert one == other


def test_wrong_arguments() -> None:
    def body(comm: pycoll.Communicator) -> None:
        with pytest.raises(pycoll.InvalidArgument, match="got weight_codec='shared', wanted a codec that encodes"):
            Run(comm, weight_codec="shared")
        with pytest.raises(pycoll.InvalidArgument, match="without momentum and clip_norm"):
            Run(comm, codec=pycoll.Compression("int8", clip_norm=1.0))
        with pytest.raises(pycoll.MismatchError, match="weight_codec"):
            Run(comm, weight_codec="int8" if comm.rank else None)

    on_ranks(2, body)
