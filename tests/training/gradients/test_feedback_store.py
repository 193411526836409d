"""The store of error feedback and its checkpoints, without ranks."""

import math
import weakref
from types import SimpleNamespace

import numpy as np
import pytest

torch = pytest.importorskip("torch")
from pycoll import Compression, InvalidArgument  # noqa: E402
from pycoll.training.gradients import saved  # noqa: E402
from pycoll.training.gradients.layout import FlatLayout  # noqa: E402
from pycoll.training.gradients.reducer import Reducer  # noqa: E402
from pycoll.training.gradients.store import FeedbackStore  # noqa: E402

A, B, C, BIAS = torch.zeros(2, 3), torch.zeros(2, 2).t(), torch.zeros(1, 2), torch.zeros(2)
NAMES = {A: "a", B: "b", C: "c", BIAS: "bias"}
FIRST = {"a": [[1, 2, 3], [4, 5, 6]], "b": [[7, 9], [8, 10]]}


def view_of(store, *parameters):
    return store.view(FlatLayout.without_gaps(parameters))


def filled():
    """A store after some steps, whose residuals are FIRST, and its view."""
    store = FeedbackStore(Compression("int8", momentum=0.5))
    view = view_of(store, A, B)
    view.residual.copy_(torch.arange(1, 11))
    view.velocity.copy_(-view.residual)
    view.feedback.factors = {"q": [np.ones((3, 1), np.float32), None]}
    store.dense_velocity(BIAS).fill_(3)
    store.step = view.step = 7
    return store, view


def lists(tensors):
    return {NAMES[key]: tensor.tolist() for key, tensor in tensors.items()}


def contents(store):
    tensors = store.save("residuals"), store.save("velocities"), store.save_factors(), store.dense_velocities
    return [*map(lists, tensors), store.step]


def overflow(view):
    for array in view.arrays.values():
        array.fill_(math.nan)
    view.feedback.factors["q"][0] = np.zeros((3, 1), np.float32)
    view.step += 1


@pytest.mark.parametrize(
    ("options", "nbytes"), [({}, 40), ({"residual": "bf16"}, 20), ({"feedback": False}, 0), ({"momentum": 0.5}, 80)]
)
def test_only_what_the_options_need_is_allocated(options, nbytes):
    store = FeedbackStore(Compression("int8", **options))
    view_of(store, A, B)
    assert sum(tensor.nbytes for tensor in store.tensors()) == nbytes
    assert (A in store, C in store) == (nbytes > 0, False)


def test_state_follows_parameters_into_other_views():
    store, _ = filled()
    before = contents(store)
    padded = store.view(FlatLayout({B: 1}, 6))
    assert padded.residual.tolist() == [0, 7, 8, 9, 10, 0]
    assert store.views == [padded] and contents(store) == before
    other = view_of(store, C, A)
    assert other.velocity.tolist() == [0, 0, -1, -2, -3, -4, -5, -6]
    assert other.feedback.factors["q"][1].tolist() == [[1]] * 3


def test_a_retired_view_is_freed_even_during_a_step():
    store, view = filled()
    memory = weakref.ref(view.residual)
    del view
    store.begin(4)
    view_of(store, B, A)
    assert memory() is None


def test_state_is_scaled_only_during_a_pass():
    store, view = filled()
    store.begin(4)
    assert (view.residual[0], view.velocity[0], store.dense_velocities[BIAS][0]) == (4, -4, 12)
    view.residual.add_(2)
    store.commit()
    assert (view.residual[0], view.velocity[0], store.dense_velocities[BIAS][0]) == (1.5, -1, 3)


@pytest.mark.parametrize("rebuilt", [(), (A,), (B,), (B, A)], ids=["same", "a", "b", "both"])
def test_rollback_undoes_every_pass_of_a_step(rebuilt):
    store, view = filled()
    before = contents(store)
    store.begin(3)
    view.residual.add_(1)
    store.step += 1
    store.commit()
    store.begin(3)
    overflow(view)
    if rebuilt:
        overflow(view_of(store, *rebuilt))
    store.rollback()
    assert contents(store) == before and store.scale is None
    assert rebuilt or view.step == 7


def test_rollback_clears_parameters_that_first_came_in_the_step():
    store, _ = filled()
    store.begin(2)
    overflow(view_of(store, C))
    store.rollback()
    assert lists(store.save("residuals")) == {**FIRST, "c": [[0, 0]]}
    assert C not in store.save_factors()


@pytest.mark.parametrize("end", [FeedbackStore.forget, lambda store: store.load("residuals", store.save("residuals"))])
def test_rollback_stops_at_a_finished_step_or_a_load(end):
    store, view = filled()
    store.begin(2)
    view.residual.fill_(10)
    store.commit()
    end(store)
    store.begin(2)
    overflow(view)
    store.rollback()
    assert view.residual.tolist() == [5] * 10


def test_a_collective_can_be_retried_twice():
    store, view = filled()
    before = contents(store)
    view.back_up()
    for _ in range(2):
        overflow(view)
        view.restore()
        assert contents(store) == before and view.step == 7


def test_rescale_follows_the_scale():
    store, _ = filled()
    view_of(store, A)
    store.rescale(2)
    store.rescale(4)
    assert lists(store.save("residuals"))["b"] == [[28, 36], [32, 40]]
    store.rescale(None)
    assert lists(store.save("residuals")) == FIRST


def test_loaded_state_waits_for_its_view_and_replaces_the_rest():
    store, view = filled()
    earlier = store.save("residuals")
    store.load("residuals", {C: torch.ones(1, 2)})
    assert not view.residual.any() and lists(earlier) == FIRST
    assert view_of(store, C).residual.tolist() == [1, 1]


def reducer_of(store):
    reducer = Reducer(Compression("int8", momentum=0.5))
    reducer.store = store
    return reducer


def checkpoint(rank, size):
    store, view = filled()
    view.residual.mul_(rank + 1)
    own = saved.save_feedback(SimpleNamespace(rank=rank, size=size), reducer_of(store), NAMES)
    return {"state": {}, "param_groups": [{"params": []}], "pycoll": {**own, "seen": []}}


def resumed(rank, size, states):
    store, position = FeedbackStore(Compression("int8", momentum=0.5)), SimpleNamespace(rank=rank, size=size)
    view_of(store, B, A)
    store.dense_velocity(BIAS)
    saved.load_feedback(position, reducer_of(store), NAMES, saved.read_feedback(position, store, NAMES, states))
    return store


@pytest.mark.parametrize("size", [1, 3, 4, 6])
def test_the_mean_over_ranks_survives_another_world_size(size):
    states = [checkpoint(rank, 4) for rank in range(4)]
    stores = [resumed(rank, size, states) for rank in range(size)]
    assert torch.equal(sum(store.save("residuals")[B] for store in stores) / size, 2.5 * torch.tensor(FIRST["b"]))
    for store in stores:
        assert lists(store.dense_velocities) == {"bias": [3, 3]} and len(store.tensors()) == 2
        assert lists(store.save_factors()) == {"a": [[1]] * 3} and store.views[0].step == 7


def test_missing_and_misshapen_residuals_are_reported():
    state = checkpoint(0, 2)
    with pytest.warns(RuntimeWarning, match="without the residuals of rank 1") as caught:
        resumed(1, 2, [state])
    assert caught[0].filename == __file__
    state["pycoll"]["residuals"]["a"] = torch.zeros(3, 2)
    with pytest.raises(InvalidArgument, match=r"\[3, 2\] for parameter 'a', wanted \[2, 3\]"):
        resumed(0, 2, [state])


@pytest.mark.parametrize(("averages", "wanted"), [(True, [2, 3]), (False, [4, 6])])
def test_remaining_workers_take_over_the_mean_or_the_sum(averages, wanted):
    run = {"workers": [1, 2, 3, 4], "averages": averages}
    states = [{**run, "rank": rank, "residuals": {"a": torch.tensor(float(rank))}} for rank in run["workers"]]
    got = [saved.worker_residuals(states, rank, [4, 2], averages=averages)["a"] for rank in (4, 2)]
    assert got == wanted


def test_rollback_covers_the_padding_that_the_norm_includes():
    store = FeedbackStore(Compression("sign"))
    view = store.view(FlatLayout({A: 0}, 8))
    store.begin(1024)
    view.residual.fill_(1024)
    store.rollback()
    assert store.residual_norm(view, torch.float32) == 0
