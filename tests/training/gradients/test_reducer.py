"""What the reducer keeps under a GradScaler, and the share of the residual with which Elias resumes."""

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


def without_entry(state):
    """As 0.4.0 wrote it."""
    for own in state, *state["pycoll_ranks"]:
        own["pycoll"].pop("feedback", None)
    return state


def with_whole_share(state):
    """As 0.7.0 wrote it after resuming from that."""
    for own in state, *state["pycoll_ranks"]:
        own["pycoll"]["feedback"] = {"version": 2, "feed": 1.0, "low_rank": 2}
    return state


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("change", [lambda state: state, without_entry, with_whole_share])
def test_every_checkpoint_resumes_with_a_quarter_of_its_residual(change, kind):
    state = change(torch.load(SAMPLE))
    residuals = [own["pycoll"]["residuals"]["weights"] for own in state["pycoll_ranks"]]
    sent = [decode(encode(gradient(rank, 2) + residuals[rank] / 4, "elias:2")) for rank in range(2)]

    def body(comm):
        (_, first), (weights, optimizer) = make(comm, kind=kind), make(comm)
        first.load_state_dict(state)
        assert first.state_dict()["pycoll"]["feedback"].keys() <= {"version", "scale"}
        optimizer.load_state_dict(comm.broadcast_object(first.full_state_dict(), 0))
        train(comm, weights, optimizer, [2])
        assert weights.flatten().equal(-torch.as_tensor(sent[0] + sent[1]) / 2)

    loopback.run(2, body)


@pytest.mark.parametrize(
    ("entry", "words"),
    [
        ({"version": 4}, "upgrade pycoll"),
        ({"version": True}, "its version is True"),
        ({"version": 3, "scale": "x"}, "feedback.scale"),
        ({"version": 1, "feed": 0.25, "scale": 0}, "feedback.scale"),
        (None, "'pycoll.feedback' is None"),
    ],
)
def test_a_newer_or_damaged_entry_is_refused(entry, words):
    def body(comm):
        _, optimizer = make(comm)
        state = optimizer.state_dict()
        state["pycoll"]["feedback"] = entry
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
