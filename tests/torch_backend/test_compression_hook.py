"""The hook of DistributedDataParallel: resuming before and after DDP rebuilds its buckets, and several optimizers."""

import copy
import inspect
import math

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # optimizers import it, and forked ranks would each do so again
import torch.distributed as dist  # noqa: E402
import torch.distributed.checkpoint as dcp  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402

STEPS = 5


def in_group(body):
    run_group(2, lambda _: body(), 300, 60, backend="pycoll")


class Net(torch.nn.Module):
    """Its layers are not used in the order in which they were made."""

    def __init__(self, last=torch.float32):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.ModuleList(torch.nn.Linear(32, 32) for _ in range(4))
        self.layers[3].to(last)

    def forward(self, x):
        for i in (1, 0, 2, 3):
            x = self.layers[i](x.to(self.layers[i].weight.dtype)).tanh()
        return x.float().square().mean()


def hooked(codec, last=torch.float32, **options):
    model = DistributedDataParallel(Net(last), **options)
    how = pycoll.Compression(codec, intra_node=True, dense_below=1024)
    state = pycoll.torch.state(how, named_parameters=model.module.named_parameters())
    model.register_comm_hook(state, pycoll.torch.compress_hook)
    return model, state


def batch(step):
    return torch.randn(8, 32, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))


def train(codec, options, steps, saved=None):
    """The model's and the hook's state after each step."""
    model, state = hooked(codec, **options)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    if saved:
        model.load_state_dict(saved[0])
        state.load_state_dict(saved[1])
    states = []
    for step in steps:
        optimizer.zero_grad()
        model(batch(step)).backward()
        optimizer.step()
        states.append((copy.deepcopy(model.state_dict()), state.state_dict()))
    state.communicator.close()
    return states


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("codec", "options"),
    [
        (pycoll.RandomK(0.2), {}),
        (pycoll.PowerSGD(2), {"bucket_cap_mb": 0.006, "gradient_as_bucket_view": True}),
        (pycoll.PowerSGD(2), {"bucket_cap_mb": 0.006, "static_graph": True}),
        (pycoll.RandomK(0.2), {"bucket_cap_mb": 0.006, "find_unused_parameters": True}),
        (pycoll.RandomK(0.2), {"bucket_cap_mb": 0.006, "last": torch.bfloat16, "static_graph": True}),
        (pycoll.TopK(0.1), {"bucket_cap_mb_list": [0.002, 0.01]}),
    ],
    ids=str,
)
def test_resuming_is_exact_after_any_step(codec, options, tmp_path):
    if not options.keys() - {"last"} <= inspect.signature(DistributedDataParallel).parameters.keys():
        pytest.skip("this torch lacks the option")

    def body():
        whole = train(codec, options, range(STEPS))
        for done in (1, 2, 3):
            resumed = train(codec, options, range(done, STEPS), whole[done - 1])
            torch.testing.assert_close(resumed[-1][0], whole[-1][0], rtol=0, atol=0, msg=f"after {done} steps")
        again = train(codec, options, range(1, 2), whole[0])
        dcp.save({"hook": again[0][1]}, checkpoint_id=tmp_path / "checkpoint")
        loaded = {"hook": hooked(codec, **options)[1].state_dict()}
        dcp.load(loaded, checkpoint_id=tmp_path / "checkpoint")
        resumed = train(codec, options, range(2, STEPS), (again[0][0], loaded["hook"]))
        torch.testing.assert_close(resumed[-1][0], whole[-1][0], rtol=0, atol=0, msg="resumed twice")

    in_group(body)


def test_two_optimizers_of_one_scaler():
    def body():
        model, state = hooked(pycoll.TopK(0.1), bucket_cap_mb=0.002)
        layers = model.module.layers
        first, second = (torch.optim.SGD(part.parameters(), 0.5) for part in (layers[:2], layers[2:]))
        scaler = torch.amp.GradScaler("cpu", init_scale=64.0)

        def backward(step, overflows=False):
            model.zero_grad()
            with layers[3].weight.register_hook(lambda gradient: gradient * (math.inf if overflows else 1)):
                scaler.scale(model(batch(step))).backward()

        def now():
            return copy.deepcopy(model.state_dict()), state.state_dict()["residuals"], state.state_dict()["step"]

        for step in range(3):  # In the last, the gradients of the first optimizer are finite, in buckets of their own.
            before = now()
            backward(step, overflows=step == 2)
            scaler.step(first)
            scaler.step(second)
            scaler.update()
        torch.testing.assert_close(now(), before, rtol=0, atol=0)

        backward(3)  # Each optimizer has a pass of its own, and the step that the first has made is kept.
        scaler.step(first)
        between = now()
        assert not between[0]["module.layers.0.weight"].equal(before[0]["module.layers.0.weight"])
        backward(4, overflows=True)
        scaler.step(second)
        scaler.update()
        torch.testing.assert_close(now(), between, rtol=0, atol=0)

    in_group(body)


def test_the_first_pass_of_a_static_graph_is_taken_back():
    def body():
        model, state = hooked(pycoll.TopK(0.1), torch.bfloat16, static_graph=True)  # a bucket for each type
        torch.amp.GradScaler("cpu").scale(model(batch(0)) * math.inf).backward()
        saved = state.state_dict()
        assert (saved["step"], saved["passes"], len(saved["residuals"])) == (0, 1, 4)
        assert not any(residual.any() for residual in saved["residuals"].values())

    in_group(body)


def test_a_codec_that_compresses_nothing_says_so_once():
    def body():
        model, _ = hooked(pycoll.PowerSGD(32), bucket_cap_mb=0.002, find_unused_parameters=True)
        with pytest.warns(UserWarning, match="compress_hook: .* compresses no parameter, since no matrix") as caught:
            for step in range(3):
                model(batch(step)).backward()
        assert sum("compresses no" in str(warning.message) for warning in caught) == 1

    in_group(body)


def test_the_state_of_the_hook_may_come_before_the_process_group(tmp_path):
    def body(comm):
        net = torch.nn.Linear(64, 32, bias=False)
        how = pycoll.Compression(pycoll.TopK(k=1, exact=True), intra_node=True)
        state = pycoll.torch.state(how, named_parameters=net.named_parameters())
        torch.distributed.init_process_group("pycoll", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        model = torch.nn.parallel.DistributedDataParallel(net)
        model.register_comm_hook(state, pycoll.torch.compress_hook)
        model(torch.ones(64) + comm.rank).sum().backward()
        assert 0 < net.weight.grad.count_nonzero() <= 2
        left = comm.allreduce(state.state_dict()["residuals"]["weight"], op="avg")
        assert (net.weight.grad + left).eq(1.5).all()

    run_group(2, body)
