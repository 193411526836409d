"""What the compressor keeps under a GradScaler, and the share of the residual with which Elias resumes."""

import copy

import pytest
from released import HERE

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, and threads must not do so at once.
import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.codec import decode, encode  # noqa: E402

SAMPLE = HERE / "feedback-1" / "optimizer.pt"
KINDS = [pycoll.DistributedOptimizer, pycoll.ShardedOptimizer]


def gradient(rank, step):
    return torch.randn(64, 64, generator=torch.Generator().manual_seed(10 * step + rank))


def make(comm, codec="elias:2", kind=pycoll.DistributedOptimizer):
    weights = torch.nn.Parameter(torch.zeros(64, 64))
    how = pycoll.Compression(codec, intra_node=True)
    return weights, kind(torch.optim.SGD([weights], 1.0), [("weights", weights)], comm, codec=how)


def train(comm, weights, optimizer, steps, scaler=None):
    scaler = scaler or torch.amp.GradScaler("cpu", enabled=False)
    for step in steps:
        optimizer.zero_grad()
        scaler.scale((weights * gradient(comm.rank, step)).sum()).backward()
        scaler.step(optimizer)
        scaler.update()


def write_sample():
    """That of version 1 of the entry "feedback". test_low_rank_training.py writes that of version 2."""

    def body(comm):
        weights, optimizer = make(comm)
        train(comm, weights, optimizer, range(2), torch.amp.GradScaler("cpu"))
        return optimizer.full_state_dict()

    torch.save(loopback.run(2, body)[0], SAMPLE)


def without_entry(state):
    """As 0.4.0 wrote it."""
    for own in state, *state["pycoll_ranks"]:
        own["pycoll"].pop("feedback", None)
    return state


@pytest.mark.parametrize(("change", "feed"), [(lambda state: state, 0.25), (without_entry, 1)])
def test_a_checkpoint_resumes_with_the_share_that_wrote_it(change, feed):
    state = change(torch.load(SAMPLE))
    residuals = [own["pycoll"]["residuals"]["weights"] for own in state["pycoll_ranks"]]
    sent = [decode(encode(gradient(rank, 2) + feed * residuals[rank], "elias:2")) for rank in range(2)]

    def body(comm):
        (_, first), (weights, optimizer) = make(comm), make(comm)
        first.load_state_dict(state)
        optimizer.load_state_dict(first.state_dict())  # The next checkpoint keeps it too.
        train(comm, weights, optimizer, [2])
        assert weights.flatten().equal(-torch.as_tensor(sent[0] + sent[1]) / 2)

    loopback.run(2, body)


@pytest.mark.parametrize("kind", KINDS)
def test_all_ranks_take_the_share_of_the_one_that_has_loaded(kind):
    def body(comm):
        _, optimizer = make(comm, kind=kind)
        state = copy.deepcopy(optimizer.state_dict())
        state["pycoll"]["feedback"]["feed"] = 0.75
        if comm.rank == 0:
            optimizer.load_state_dict(state)
        optimizer.broadcast_state()
        assert optimizer.state_dict()["pycoll"]["feedback"]["feed"] == 0.75

    loopback.run(2, body)


@pytest.mark.parametrize(
    ("key", "value", "words"),
    [("version", 3, "upgrade pycoll"), ("feed", "x", "feedback.feed"), ("low_rank", 3, "feedback.low_rank")],
)
def test_a_newer_or_damaged_entry_is_refused(key, value, words):
    def body(comm):
        _, optimizer = make(comm)
        state = optimizer.state_dict()
        state["pycoll"]["feedback"][key] = value
        with pytest.raises(pycoll.InvalidArgument, match=words):
            optimizer.load_state_dict(state)

    loopback.run(2, body)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("codec", ["int8", "elias:2"])
def test_a_quantizer_follows_the_loss_scale_without_a_second_residual(kind, codec, monkeypatch):
    monkeypatch.delattr("pycoll.training.gradients.store.FeedbackStore.begin")  # It takes the copy.

    def trained(comm, scaler):
        weights, optimizer = make(comm, codec, kind)
        train(comm, weights, optimizer, range(5), scaler)
        norm = optimizer.stats()["buckets"][0]["residual_norm"]
        return [weights.detach().clone(), optimizer.state_dict()["pycoll"]["residuals"], norm]

    def body(comm):
        plain, scaled = trained(comm, None), trained(comm, torch.amp.GradScaler("cpu", growth_interval=2))
        assert plain[2] > 0
        torch.testing.assert_close(scaled, plain, rtol=1e-6, atol=0)

    loopback.run(2, body)


@pytest.mark.parametrize("kind", KINDS)
def test_a_users_codec_can_ask_to_forget_a_discarded_gradient(kind):
    class Forgetful(pycoll.Int4):
        forgets_skipped_steps = True

    def body(comm):
        for codec in pycoll.Int4(), Forgetful():
            weights, optimizer = make(comm, codec, kind)
            (weights * gradient(comm.rank, 0)).sum().backward()
            optimizer.zero_grad()
            assert any(residual.any() for residual in optimizer.residuals()) != codec.forgets_skipped_steps

    loopback.run(2, body)
