"""No rank gets state that is another rank's own, from a Snapshot or from a Handover."""

from contextlib import closing

import numpy as np
import pytest
from support.growing_training import run, torch

import pycoll
from pycoll import loopback


class Holder:
    def __init__(self, state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def head(rank):
    return torch.nn.ParameterList([torch.full((3,), float(rank))])


def replica(rank):
    model = head(0)
    model.register_buffer("statistics", torch.tensor(rank))
    return model


PRIVATE = {
    "text": lambda rank: Holder({"file": f"shard-{rank}"}),
    "tensor": lambda rank: Holder({"position": torch.tensor(rank)}),
    "array": lambda rank: Holder([np.array([rank])]),
    "module": head,
}


def save(folder, ranks, make):
    def body(comm):
        with closing(pycoll.Snapshot(directory=folder, comm=comm, **make(comm))) as taken:
            taken.save(1)

    loopback.run(ranks, body, timeout=60)


def load(folder, ranks, make):
    def body(comm):
        with closing(pycoll.Snapshot(directory=folder, comm=comm, **make(comm))) as taken:
            try:
                return taken.load()
            except pycoll.InvalidArgument as error:
                return str(error)

    (result,) = set(loopback.run(ranks, body, timeout=60))
    return result


@pytest.mark.parametrize("kind", PRIVATE)
def test_private_state_loads_only_on_as_many_ranks(tmp_path, kind):
    save(tmp_path, 2, lambda comm: {"own": PRIVATE[kind](comm.rank), "model": replica(comm.rank)})
    assert load(tmp_path, 2, lambda _: {"own": PRIVATE[kind](0)}) == 1
    for ranks in (1, 3):
        assert "resume on 2, or load with a Snapshot that lacks 'own'" in load(
            tmp_path, ranks, lambda _: {"own": PRIVATE[kind](0)}
        )
        assert load(tmp_path, ranks, lambda _: {"model": replica(0)}) == 1


def test_what_one_rank_has_saved_does_not_replace_states_that_differ(tmp_path):
    save(tmp_path, 1, lambda _: {"data": PRIVATE["text"](0)})
    assert "its own state of 'data'" in load(tmp_path, 2, lambda comm: {"data": PRIVATE["text"](comm.rank)})
    assert load(tmp_path, 2, lambda _: {"data": Holder({})}) == 1


def test_equal_states_with_different_pickles_are_not_private(tmp_path):
    rates = [0.1]
    states = [{"a": rates, "b": rates}, {"b": [0.1], "a": [0.1]}]
    save(tmp_path, 2, lambda comm: {"schedule": Holder(states[comm.rank])})
    assert load(tmp_path, 3, lambda _: {"schedule": Holder({})}) == 1


def test_a_model_of_local_steps_loads_without_its_optimizer(tmp_path):
    def make(comm):
        model = head(0)
        optimizer = pycoll.LocalSGD(torch.optim.SGD(model, 0.1), model.named_parameters(), comm, sync_every=5)
        (model[0].sum() * comm.rank).backward()
        optimizer.step()
        return {"model": model, "optimizer": optimizer}

    save(tmp_path, 2, make)
    assert load(tmp_path, 1, lambda _: {"model": head(0)}) == 1


@pytest.mark.parametrize(("kind", "by"), [("text", "Handover"), ("module", "Handover"), ("tensor", "Snapshot")])
def test_a_newcomer_is_refused_private_state_and_the_members_go_on(tmp_path, kind, by):
    def body(comm, me, everybody):
        given = {"own": PRIVATE[kind](me)}
        taken = pycoll.Snapshot(directory=tmp_path, comm=comm, **given if by == "Snapshot" else {})
        taken.load()
        handover = pycoll.Handover(comm=comm, **given if by == "Handover" else {})
        if me == 2:
            with pytest.raises(pycoll.InvalidArgument, match=r"each member has its own state of 'own.*followers="):
                handover.grow(0)
            (tmp_path / "refused").touch()
        while me < 2 and not handover.comm.allreduce(np.array([(tmp_path / "refused").exists()], np.uint8), "max")[0]:
            handover.grow(0)
            assert handover.comm.size == 2
        everybody.barrier()

    run(2, 1, body)
