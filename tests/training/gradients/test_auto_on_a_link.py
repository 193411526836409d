"""What codec="auto" sends between hosts, whose interfaces count the bytes. Only the first test times a real link."""

import copy
import math
import statistics
from itertools import pairwise
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.links import pretend_rate  # noqa: E402
from support.namespaces import missing, run_on_hosts, sent_by_host  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll.optim.buckets.order import BucketOrder  # noqa: E402
from pycoll.training.gradients.auto import auto_codec, step_timer  # noqa: E402
from pycoll.training.gradients.auto.candidates import FINE_TUNING_MOVEMENT  # noqa: E402
from pycoll.training.gradients.auto.factor_costs import FactorWatch  # noqa: E402
from pycoll.training.gradients.reducer import Reducer  # noqa: E402

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
WIDTH = 512


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.0)


def wrapped(model):
    return model, pycoll.DistributedOptimizer(sgd(model), model.named_parameters(), codec="auto")


def sharded(model):
    return model, pycoll.ShardedOptimizer(sgd(model), model.named_parameters(), codec="auto")


def hooked(model):
    torch.distributed.init_process_group("pycoll")
    model = torch.nn.parallel.DistributedDataParallel(model)
    model.hook_state = pycoll.torch.state(codec="auto")
    model.register_comm_hook(model.hook_state, pycoll.torch.compress_hook)
    return model, sgd(model)


def loss_of(model, rank, step):
    x = torch.randn(256, WIDTH, generator=torch.Generator().manual_seed(10 * step + rank))
    return model(x.to(next(model.parameters()).dtype)).square().mean()


@pytest.mark.parametrize(
    ("front_end", "places"), [(wrapped, (0, 1)), (hooked, (0, 0, 1, 1))], ids=["wrapper 2x1", "hook 2x2"]
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_at_20_mbit_a_step_sends_a_fraction_of_the_gradients(front_end, places, dtype, caplog):
    def body(rank):
        torch.manual_seed(0)
        net = torch.nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype)
        exact = copy.deepcopy(net)
        model, optimizer = front_end(net)
        comm, counts, means = pycoll.init(), [], []
        # A stall can make a decision wrong, and a later one mends it. test_auto_decisions.py checks how soon they come.
        for step in range(64):
            optimizer.zero_grad()
            loss_of(model, rank, step).backward()
            optimizer.step()
            comm.barrier()
            counts.append(sent_by_host())
            means.append(net.weight.grad.to(torch.float32, copy=True))
            latest = [(after - before) / WIDTH**2 for before, after in pairwise(counts[-4:])]
            is_compressed = len(latest) == 3 and all(1 / 8 < each < 1.2 for each in latest)  # int8 sends a byte each.
            if all(comm.allgather_object(is_compressed)):
                break
        else:
            raise AssertionError(counts)
        # A new codec's first step leaves a tenth in the residual, so the last three count together.
        (sum(loss_of(exact, other, step - i) for other in range(comm.size) for i in range(3)) / comm.size).backward()
        # Rounding errors are nearly orthogonal to the mean, so a wrong scale shows in the projection on it.
        mean, wanted = sum(means[-3:]), exact.weight.grad.float()
        assert (mean * wanted).sum() / wanted.square().sum() == pytest.approx(1, abs=0.1)
        assert len(set(comm.allgather_object(mean.numpy().tobytes()))) == 1
        assert ('codec="auto" trains with' in caplog.text) == (rank == 0)

    run_on_hosts(places, body, "20mbit")


@pytest.mark.slow
@pytest.mark.parametrize("front_end", [wrapped, hooked])
@pytest.mark.usefixtures("uncompressed")
def test_it_follows_a_link_that_slows_down_and_recovers(front_end, monkeypatch):
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    for module in auto_codec, step_timer:
        monkeypatch.setattr(module, "time", clock)

    def body(rank):
        torch.manual_seed(0)
        model, optimizer = front_end(torch.nn.Linear(WIDTH, WIDTH))
        comm = pycoll.init()
        for rate, is_dense in (25e9, True), (3e6, False), (25e9, True):
            counts = []
            with pretend_rate(rate):
                for step in range(16):
                    clock.now += 0.2
                    optimizer.zero_grad()
                    loss_of(model, rank, step).backward()
                    optimizer.step()
                    comm.barrier()
                    counts.append(sent_by_host())
            # A dense element has four bytes, and one of the mildest codec has one.
            each = statistics.median(after - before for before, after in pairwise(counts[-6:]))
            assert (each > 2 * WIDTH**2) == is_dense, (rate, counts)

    run_on_hosts((0, 1), body)


@pytest.mark.parametrize("front_end", [wrapped, sharded])
def test_the_wait_for_the_order_of_buckets_is_not_taken_for_computation(front_end, monkeypatch):
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    for module in auto_codec, step_timer:
        monkeypatch.setattr(module, "time", clock)
    wait, decide, steps = BucketOrder.wait, auto_codec.AutoCodec.decide, []
    monkeypatch.setattr(BucketOrder, "wait", lambda order: (wait(order), setattr(clock, "now", clock.now + 100)))
    monkeypatch.setattr(auto_codec.AutoCodec, "decide", lambda *given: steps.append(given[-1].step) or decide(*given))

    def body(rank):
        model, optimizer = front_end(torch.nn.Linear(WIDTH, WIDTH))
        clock.now += 0.25
        loss_of(model, rank, 0).backward()
        optimizer.step()
        assert [step.compute for step in steps] == [0.25]

    run_on_hosts((0, 1), body)


def hooked_in_buckets(model):
    """DDP's first pass then has several buckets."""
    torch.distributed.init_process_group("pycoll")
    model = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.1, find_unused_parameters=True)
    model.register_comm_hook(pycoll.torch.state(codec="auto"), pycoll.torch.compress_hook)
    return model, sgd(model)


@pytest.mark.parametrize("front_end", [wrapped, sharded, hooked, hooked_in_buckets])
def test_on_a_link_that_is_known_to_be_slow_the_first_step_is_compressed(front_end, monkeypatch):
    monkeypatch.setenv("PYCOLL_LINK", "16Mbit/s,0ms")
    codecs, start = [], Reducer.start
    monkeypatch.setattr(Reducer, "start", lambda *a, **k: codecs.append(a[0].auto.choice.codec) or start(*a, **k))

    def body(rank):
        model, optimizer = front_end(torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(2))))
        loss_of(model, rank, 0).backward()
        optimizer.step()
        assert set(codecs) == {"int4" if front_end is sharded else "elias:2"}

    with pretend_rate(1.6e7):
        run_on_hosts((0, 1), body)


def wide():
    return torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(5)))


def partly_masked():
    net = wide()
    net[0].weight.data *= (mask := torch.rand(WIDTH, WIDTH) < 0.5)
    net[0].forward = lambda x: x @ (net[0].weight * mask).T + net[0].bias
    return net


def with_a_hook():
    net = wide()
    net[0].weight.register_hook(torch.triu)
    return net


def with_a_late_hook():
    def mask(weight):
        weight.grad.triu_()

    net = wide()
    net[0].weight.register_post_accumulate_grad_hook(mask)
    return net


def narrow():
    return torch.nn.Sequential(torch.nn.Linear(WIDTH, 64), torch.nn.Linear(64, 20_000))


def small():
    return torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH))


@pytest.mark.parametrize(
    ("front_end", "make", "codec", "bits"),
    [
        (wrapped, wide, "lowrank:0.0625", 0.12),
        (hooked, wide, "lowrank:0.0625", 0.12),
        (wrapped, partly_masked, "lowrank:0.", 0.65),
        *((wrapped, make, "elias:2", 2.8) for make in (with_a_hook, with_a_late_hook, narrow, small)),
    ],
)
def test_it_goes_below_two_bits_where_factors_suit_the_model(front_end, make, codec, bits, caplog):
    def body(rank):
        torch.manual_seed(0)
        net = make()
        zeros, comm, counts = net[0].weight == 0, pycoll.init(), []
        model, optimizer = front_end(net)
        for step in range(7):
            optimizer.zero_grad()
            loss_of(model, rank, step).backward()
            optimizer.step()
            net.state_dict()
            # The interface's counter would include heartbeats and retransmissions, which grow with the machine's load.
            counts.append(getattr(model, "hook_state", optimizer).stats()["wire_bytes"])
        sent = min(after - before for before, after in pairwise(counts))  # Probes add to some steps.
        assert 1 / 16 <= 8 * sent / sum(each.numel() for each in net.parameters()) < bits
        assert not net[0].weight[zeros].any()
        assert len(set(comm.allgather_object(net[0].weight.detach().numpy().tobytes()))) == 1
        assert rank or f'codec="{codec}' in [line for line in caplog.messages if "trains with" in line][-1]

    with pretend_rate(3e3):
        run_on_hosts((0, 1), body)


@pytest.mark.parametrize(("rate", "is_small"), [(1e-6, True), (1e-3, False)])
def test_it_knows_fine_tuning_by_how_far_a_step_moves_the_weights(rate, is_small):
    net, watch = wide(), FactorWatch()
    matrices, optimizer = [layer.weight for layer in net], torch.optim.Adam(net.parameters(), rate)
    assert watch.costs(matrices, are_used=False).movement == math.inf
    for step in range(3):
        watch.note_step(matrices)
        loss_of(net, 0, step).backward()
        optimizer.step()
        optimizer.param_groups[0]["lr"] = 1e-7  # Its decay does not make a run one of fine-tuning.
    assert (watch.costs(matrices, are_used=False).movement < FINE_TUNING_MOVEMENT) == is_small


def test_the_sharded_optimizer_compresses_without_a_residual_and_resumes():
    def make():
        torch.manual_seed(0)
        net = torch.nn.Linear(WIDTH, WIDTH)
        return net, pycoll.ShardedOptimizer(
            torch.optim.SGD(net.parameters(), 1.0), net.named_parameters(), codec="auto"
        )

    def train(rank, net, optimizer, steps):
        before = optimizer.stats()["wire_bytes"]
        for step in steps:
            loss_of(net, rank, step).backward()
            optimizer.step()
        return optimizer.stats()["wire_bytes"] - before

    def body(rank):
        (net, optimizer), (again, resumed) = make(), make()
        train(rank, net, optimizer, range(4))
        again.load_state_dict(net.state_dict())
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        # A rank sends half of the weights as they are, and half of the gradients in at most a byte each.
        assert train(rank, net, optimizer, [4]) < (4 + 1.1) * WIDTH**2 / 2 and not optimizer.residuals()
        train(rank, again, resumed, [4])
        assert again.weight.equal(net.weight)

    with pretend_rate(1e4):
        run_on_hosts((0, 1), body)


def test_until_it_takes_a_codec_four_hosts_have_the_bits_of_dense_training():
    def body(rank):
        gradients = []
        for codec in None, "auto":
            torch.manual_seed(0)
            net = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(3)))
            optimizer = pycoll.DistributedOptimizer(sgd(net), net.named_parameters(), codec=codec)
            loss_of(net, rank, 0).backward()
            optimizer.synchronize()
            gradients.append([each.grad.clone() for each in net.parameters()])
        assert all(map(torch.equal, *gradients, strict=True))

    run_on_hosts(range(4), body)


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ShardedOptimizer", "LocalSGD"])
def test_only_weights_that_differ_cross_the_link_at_the_start(kind):
    def make(rank):
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(1024, 1024).requires_grad_(False), torch.nn.Linear(32, 32))
        net[1].weight.data[-1, -1] = -0.0 if rank == 2 else 0.0
        return net

    def body(rank):
        comm, net = pycoll.init(), make(rank)
        before = sent_by_host()
        optimizer = getattr(pycoll, kind)(sgd(net), named_parameters=net.named_parameters())
        comm.barrier()
        assert sent_by_host() - before < net[0].weight.nbytes / 20
        pairs = zip(net.parameters(), make(0).parameters(), strict=True)
        assert all(a.view(torch.int32).equal(b.view(torch.int32)) for a, b in pairs)
        optimizer.close()

    run_on_hosts((0, 1, 1), body, "50mbit")
