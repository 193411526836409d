"""broadcast_weights: receivers get the root's bits, few bytes travel, and a failure says what it has left."""

import itertools
import os
import signal

import numpy as np
import pytest
from support.launch import run_group

import pycoll
from pycoll import _core, broadcast_weights, loopback
from pycoll.runtime.membership.lineage import lineage_of
from pycoll.training.weights import receiver
from pycoll.training.weights.blocks import BLOCK_BYTES, Block
from pycoll.training.weights.transfer import Transfer

torch = pytest.importorskip("torch")

BYTES = 3 * BLOCK_BYTES + 10
FEW = BYTES // 100


def version(number, seed=0):
    """One element in 200 differs from the version before."""
    x = np.random.default_rng(seed).integers(0, 1 << 16, BYTES // 2, np.uint16)
    x[::200] += np.uint16(number)
    return x


def sync(comm, x, wanted, root=0, **options):
    if comm.rank == root:
        x[:] = wanted
    nbytes = broadcast_weights({"x": x}, root, comm=comm, **options)
    assert np.array_equal(x, wanted)
    return nbytes


def bits(x):
    return x.tobytes() if isinstance(x, np.ndarray) else bits(x.detach().reshape(-1).clone().view(torch.uint8).numpy())


def assert_same(comm, state):
    mine = {name: bits(x) for name, x in state.items()}
    roots = comm.broadcast_object(mine)
    assert [name for name in mine if mine[name] != roots[name]] == []


def test_every_dtype_and_layout():
    kinds = [torch.bfloat16, torch.float16, torch.float32, torch.float64, torch.complex128, torch.float8_e4m3fn]

    def body(comm):
        random = np.random.default_rng(comm.rank)
        raw = random.integers(0, 256, (8, 16 * 3003), np.uint8)  # Random bits include NaN payloads and subnormals.
        state = {str(kind): torch.from_numpy(row).view(kind) for kind, row in zip(kinds, raw, strict=False)}
        wide = random.random((2, BLOCK_BYTES // 8 + 9))
        state |= {"reversed": raw[6, ::-3], "wide": wide if comm.rank == 0 else torch.from_numpy(wide.T.copy()).T}
        state |= {"complex": raw[7].view(complex), "empty": torch.ones(3, 0), "zeros": np.zeros(99, np.float32)}
        state |= {"scalar": torch.tensor(comm.rank == 0), "expanded": torch.tensor([comm.rank]).expand(5)}
        state = dict(sorted(state.items(), reverse=comm.rank == 1))
        for step in range(3):
            nbytes = broadcast_weights(state, comm=comm)
            assert_same(comm, state)
            assert step == 0 or nbytes < raw.nbytes / 20
            if comm.rank == 0:
                raw[:, step::301] ^= 0x81
                wide[:, ::1000] += 1
                state["zeros"][step] = -0.0

    loopback.run(2, body, 20)


@pytest.mark.parametrize("tied_ranks", [(0, 1), (0,), (1,)])
def test_a_wrapped_model_with_buffers_sends_tied_weights_once(tied_ranks):
    def body(comm):
        model = torch.nn.Sequential(torch.nn.Linear(200, 200), torch.nn.Linear(200, 200), torch.nn.BatchNorm1d(200))
        if comm.rank in tied_ranks:
            model[1].weight = model[0].weight
        for most in 1.1, 0.05:
            model(torch.randn(4, 200))
            if comm.rank == 0:
                model[0].weight.data[3] += 1
                model[1].weight.data.copy_(model[0].weight.data)
            given = torch.nn.ModuleDict({"module": model}).state_dict() if comm.rank == 0 else model
            assert broadcast_weights(given, comm=comm) < most * model[0].weight.nbytes
            assert_same(comm, model.state_dict())

    loopback.run(2, body, 20)


def test_a_module_with_empty_extra_state():
    class Layer(torch.nn.Linear):
        def get_extra_state(self):
            return None

    models = [Layer(2, 2), Layer(2, 2)]
    loopback.run(2, lambda comm: broadcast_weights(models[comm.rank], comm=comm))
    assert torch.equal(models[0].weight, models[1].weight)


def test_overlapping_views():
    def body(comm):
        x = version(0, comm.rank)
        for step in range(2):
            x = x if comm.rank else version(step)
            broadcast_weights({"all": x, "part": x[7:5000]}, comm=comm)
            assert np.array_equal(x, version(step))
        with pytest.raises(pycoll.TransportError, match=r"digest of .* on rank 1") as raised:
            broadcast_weights({"all": x, "part": x[:9] if comm.rank else ~x[:9]}, comm=comm)
        return raised.value.weights

    assert loopback.run(2, body, 20) == ["new", "old"]


def test_only_stale_receivers_get_whole_blocks():
    def body(comm):
        x = version(0, comm.rank)
        assert BYTES < sync(comm, x, version(0)) < BYTES + FEW
        assert sync(comm, x, version(1)) < FEW
        if comm.rank == 1:
            x[:] = version(0)
        x[1] ^= comm.rank == 3
        assert sync(comm, x, version(2)) // BLOCK_BYTES == [3, 3, 0, 1][comm.rank]
        assert sync(comm, x, version(2)) < 100
        assert sync(comm, x, ~version(2)) < BYTES + 100

    loopback.run(4, body, 20)


def test_several_models_and_a_changing_root():
    def body(comm):
        models = [(version(0), None), (version(0), "critic"), (version(0)[:-1], None)]
        for step, root in enumerate([0, 0, 1, 1]):
            for seed, (x, key) in enumerate(models):
                assert sync(comm, x, version(step, seed)[: x.size], root, key=key) < FEW or step % 2 == 0
            assert len(lineage_of(comm).weight_senders) == 3 * (comm.rank == root)
        comm.close()
        assert not lineage_of(comm).weight_senders

    loopback.run(2, body, 20)


def test_bad_weights_raise_on_all_ranks_before_any_is_written():
    x, copying = np.zeros(3), torch.nn.Linear(1, 1)
    copying.register_state_dict_post_hook(lambda _, state, *rest: state.update(bias=state["bias"].clone()))
    cases = {
        "'b', .* does not exist on rank 1": {"a": x},
        r"'b' is float64\[1, 3\] on rank 1": {"a": x, "b": np.zeros((1, 3))},
        "'b' is int64": {"a": x, "b": np.zeros(3, np.int64)},
        "'a' and 'b' are tied": {"a": x, "b": x},
        "'b' is read-only": {"a": x, "b": np.broadcast_to(0.0, 3)},
        "'b' is a str": {"a": x, "b": "text"},
        "'b' is a tensor on meta": {"a": x, "b": torch.empty(3, device="meta")},
        "'bias' is no parameter": copying,
        "got a list": [x],
    }

    def body(comm):
        for message, weights in cases.items():
            with pytest.raises((pycoll.InvalidArgument, pycoll.MismatchError), match=message):
                broadcast_weights(weights if comm.rank else {"a": x + 1, "b": x + 2}, comm=comm)

    loopback.run(2, body, 20)
    assert not x.any()


def test_a_damaged_patch_is_repaired(monkeypatch):
    apply = _core.apply_delta
    monkeypatch.setattr(_core, "apply_delta", lambda x, patch, *rest: apply(x, patch[:5] + b"??" + patch[7:], *rest))

    def body(comm):
        x = version(0)
        sync(comm, x, version(0))
        assert sync(comm, x, version(1)) > 3 * BLOCK_BYTES

    loopback.run(2, body, 20)


@pytest.mark.parametrize(
    ("owner", "method", "calls", "log_bytes", "state"),
    [
        (Transfer, "_send_deltas", 1, BYTES, "old"),
        (Block, "patch", 1, 1, "old"),
        (receiver.Receiver, "replace", 1, BYTES, "old"),
        (receiver.Receiver, "replace", 1, 1, "mixed"),
        (receiver.Receiver, "missing", 3, BYTES, "new"),
    ],
)
def test_a_failure_says_which_weights_it_has_left(owner, method, calls, log_bytes, state, monkeypatch):
    new = version(1)
    new[BLOCK_BYTES:] += 1  # Two blocks are patched, and two are replaced.
    original, counter = getattr(owner, method), itertools.count()

    def failing(*arguments):
        if next(counter) == calls:
            raise MemoryError
        return original(*arguments)

    monkeypatch.setattr(owner, method, failing)
    monkeypatch.setattr(receiver, "LEAST_LOG_BYTES", log_bytes)

    def body(comm):
        x = version(0)
        sync(comm, x, version(0))
        with pytest.raises((MemoryError, pycoll.Error)) as raised:
            sync(comm, x, new)
        assert raised.type is not pycoll.Timeout
        return raised.value.weights, {bits(new): "new", bits(version(0)): "old"}.get(bits(x), "mixed")

    assert loopback.run(2, body, 20) == [("new", "new"), (state, state)]


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_survivors_continue_until_the_root_is_lost(transport):
    def die(*_):
        os.kill(os.getpid(), signal.SIGKILL)

    def body(comm):
        member, x, comm = comm.rank, version(0, comm.rank + 1), pycoll.ContinuingCommunicator(comm)
        if member == 0:
            Transfer._relay = die  # The others wait behind it in the chain.
        sync(comm, x, version(0), root=2)
        if member == 1:
            die()
        assert sync(comm, x, version(1), root=1) < FEW
        if member == 2:
            Transfer._gather_missing = lambda self, _: die(self._drain(0))
        with pytest.raises(pycoll.PeerFailed, match="this rank has the old weights"):
            sync(comm, x, np.append(version(2)[:-1], ~x[-1]))  # The last block is too short for a patch.
        assert np.array_equal(x, version(1))
        sync(comm, x, version(3))

    run_group(5, body, transport=transport, killed={0, 1, 2})
