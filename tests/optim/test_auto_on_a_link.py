"""With nothing replaced, "auto" compresses on a rate-limited link. The host's interface counts the bytes."""

import copy
import statistics
from itertools import pairwise
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.namespaces import missing, run_on_hosts  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
WIDTH = 512


def sent_by_host():
    interfaces = dict(line.split(":") for line in Path("/proc/self/net/dev").read_text().splitlines()[2:])
    return sum(int(counters.split()[8]) for name, counters in interfaces.items() if name.strip() != "lo")


def wrapped(model, optimizer):
    return model, pycoll.DistributedOptimizer(optimizer, model.named_parameters(), codec="auto")


def hooked(model, optimizer):
    torch.distributed.init_process_group("pycoll")
    model = torch.nn.parallel.DistributedDataParallel(model)
    model.register_comm_hook(pycoll.torch.state(codec="auto"), pycoll.torch.compress_hook)
    return model, optimizer


def loss_of(model, rank, step):
    return model(torch.randn(256, WIDTH, generator=torch.Generator().manual_seed(10 * step + rank))).square().mean()


@pytest.mark.parametrize(
    ("front_end", "places"), [(wrapped, (0, 1)), (hooked, (0, 0, 1, 1))], ids=["wrapper 2x1", "hook 2x2"]
)
def test_at_20_mbit_a_step_sends_a_fraction_of_the_gradients(front_end, places, caplog):
    def body(rank):
        torch.manual_seed(0)
        net = torch.nn.Linear(WIDTH, WIDTH, bias=False)
        exact = copy.deepcopy(net)
        model, optimizer = front_end(net, torch.optim.SGD(net.parameters(), 0.0))
        comm, counts = pycoll.init(), []
        for step in range(7):
            optimizer.zero_grad()
            loss_of(model, rank, step).backward()
            optimizer.step()
            comm.barrier()
            counts.append(sent_by_host())
        # The first steps are dense and probe the link. After them, the mildest codec sends a quarter of the bytes.
        each = statistics.median(after - before for before, after in pairwise(counts[3:]))
        assert net.weight.nbytes / 32 < each < net.weight.nbytes / 3, counts
        (sum(loss_of(exact, other, step) for other in range(comm.size)) / comm.size).backward()
        # Rounding errors are nearly orthogonal to the mean, so a wrong scale shows in the projection on it.
        mean, wanted = net.weight.grad, exact.weight.grad
        assert (mean * wanted).sum() / wanted.square().sum() == pytest.approx(1, abs=0.1)
        assert len(set(comm.allgather_object(mean.numpy().tobytes()))) == 1
        assert ('codec="auto" trains with' in caplog.text) == (rank == 0)

    run_on_hosts(places, body, "20mbit")
