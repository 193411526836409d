"""With delay=1, evaluations and checkpoints have the last update, and resuming is exact."""

import copy
import gc
import io
import pickle
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
from support.delayed_training import delayed, is_common, loss_of, network, train, weights  # noqa: E402
from torch import nn  # noqa: E402

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402

SAMPLE = Path(__file__).parents[1] / "released" / "delay-1" / "checkpoint.pt"


def drop(holder):
    holder.clear()
    gc.collect()


ENDS = {
    "close": lambda net, holder: holder[0].close(),
    "synchronize": lambda net, holder: holder[0].synchronize(),
    "the optimizer's state": lambda net, holder: holder[0].state_dict(),
    "the wrapped optimizer's state": lambda net, holder: holder[0].optimizer.state_dict(),
    "a load of the wrapped optimizer": lambda net, holder: holder[0].optimizer.load_state_dict(
        torch.optim.AdamW(net.parameters()).state_dict()
    ),
    "the model's state": lambda net, holder: net.state_dict(),
    "eval": lambda net, holder: loss_of(net.eval(), 0),
    "no_grad": lambda net, holder: torch.no_grad()(loss_of)(net, 0),
    "inference mode": lambda net, holder: torch.inference_mode()(loss_of)(net, 0),
    "the last reference": lambda net, holder: drop(holder),
}


@pytest.mark.parametrize("end", ENDS)
def test_one_rank_alone_gets_the_last_update(end):
    def run(comm):
        net = network(64)
        holder = [delayed(comm, net, codec="lowrank:0.25")]
        train(comm, net, holder[0], range(4), clips=True)
        assert is_common(comm, before := weights(net))
        if comm.rank == 0:
            ENDS[end](net, holder)
        comm.barrier()
        if comm.rank:
            holder[0].close()
        assert is_common(comm, weights(net)) and not before.equal(weights(net))

    loopback.run(3, run)


def saved_and_loaded(net):
    torch.save(net, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, saved_and_loaded, lambda net: pickle.loads(pickle.dumps(net))])
@pytest.mark.parametrize("part", [lambda net: net, lambda net: net[2]], ids=["model", "layer"])
def test_a_copy_of_the_model_has_the_last_update(duplicate, part):
    def run(comm):
        net = network()
        optimizer = delayed(comm, net)
        train(comm, net, optimizer, range(4))
        before, copied = weights(part(net)), duplicate(part(net))
        optimizer.close()
        assert weights(copied).equal(weights(part(net))) and not weights(copied).equal(before)
        assert not any(each._state_dict_pre_hooks for each in copied.modules())

    loopback.run(2, run)


def test_reading_the_model_does_not_change_the_course_of_training():
    def run(comm, reads):
        net, norms = network(64), []
        optimizer = delayed(comm, net, codec="elias:2")
        for step in range(8):
            norms += train(comm, net, optimizer, [step], clips=True)
            if reads and comm.rank == step % 2:
                torch.save([copy.deepcopy(net), net, net.state_dict(), optimizer.state_dict()], io.BytesIO())
            if reads and step == 4:  # It evaluates a moving average.
                kept = weights(net)
                nn.utils.vector_to_parameters(kept / 2, net.parameters())
                torch.no_grad()(loss_of)(net, 0)
                nn.utils.vector_to_parameters(kept, net.parameters())
        optimizer.close()
        return weights(net).tolist(), norms

    first, *others = (each for reads in (False, True) for each in loopback.run(2, lambda comm, r=reads: run(comm, r)))
    assert all(each == first for each in others)


def checkpoint_and_end(codec, saved=None):
    """Both ranks' checkpoints after four steps, and the weights and norms of four more."""

    def run(comm):
        net = network(64)
        optimizer = delayed(comm, net, codec=codec)
        if saved:
            optimizer.load_state_dict(saved[comm.rank]["optimizer"])
            net.load_state_dict(saved[comm.rank]["model"])
        else:
            train(comm, net, optimizer, range(4), clips=True)
        checkpoint = {"model": copy.deepcopy(net.state_dict()), "optimizer": optimizer.state_dict()}
        torch.save(checkpoint, file := io.BytesIO())
        norms = train(comm, net, optimizer, range(4, 8), clips=True)
        optimizer.close()
        return torch.load(io.BytesIO(file.getvalue())), weights(net), norms

    checkpoints, (end, _), (norms, _) = zip(*loopback.run(2, run), strict=True)
    return checkpoints, end, norms


@pytest.mark.parametrize("codec", [None, "elias:2", "lowrank:0.25"])
def test_resuming_is_exact(codec):
    checkpoints, end, norms = checkpoint_and_end(codec)
    _, resumed, its_norms = checkpoint_and_end(codec, checkpoints)
    assert resumed.equal(end) and its_norms == norms


def test_the_stored_sample_resumes_with_its_trial_weights():
    sample = torch.load(SAMPLE)
    torch.testing.assert_close(checkpoint_and_end(None, sample["checkpoints"])[1], sample["end"], rtol=0, atol=1e-4)
    for checkpoint in sample["checkpoints"]:
        checkpoint["optimizer"]["pycoll"]["delay"]["weights"] = []
    assert (checkpoint_and_end(None, sample["checkpoints"])[1] - sample["end"]).abs().max() > 1e-3


@pytest.mark.parametrize(
    ("key", "value"), [("version", 2), ("weights", [1]), ("norms", None), ("share", -1), ("is_first", "no")]
)
def test_a_damaged_or_newer_entry_is_refused(key, value):
    checkpoints = torch.load(SAMPLE)["checkpoints"]
    for checkpoint in checkpoints:
        checkpoint["optimizer"]["pycoll"]["delay"][key] = value
    with pytest.raises(pycoll.InvalidArgument, match=key):
        checkpoint_and_end(None, checkpoints)
