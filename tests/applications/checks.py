"""What the two runs of an application must have left in their folders. Each check raises Failure."""

import json

import numpy as np

from .start import Failure


def check_gloo(application, folder):
    """This also shows that a Gloo backend would be noticed in the other run."""
    made = len(list(folder.glob("gloo-*")))
    if made != application.ranks:
        raise Failure(f"without the switch {made} processes made a Gloo backend, wanted {application.ranks}")
    if any(group["stats"] for rank in range(application.ranks) for group in _groups(folder, rank)):
        raise Failure("without the switch a group was pycoll's")


def check_replaced(application, folder):
    """Returns the operations and the bytes that pycoll carried, summed over the ranks."""
    if made := len(list(folder.glob("gloo-*"))):
        raise Failure(f"under the switch {made} processes made a Gloo backend, wanted none")
    carried = []
    for rank in range(application.ranks):
        stats = [group["stats"] for group in _groups(folder, rank)]
        if None in stats:
            raise Failure(f"under the switch rank {rank} has a group that is not pycoll's")
        carried.append([sum(each[name] for each in stats) for name in ("operations", "wire_bytes")])
        if not all(carried[-1]):
            raise Failure(f"under the switch pycoll carried nothing for rank {rank}")
    return np.sum(carried, axis=0).tolist()


def compare(application, gloo, replaced):
    """Returns the largest difference between the results in two folders."""
    largest = 0.0
    for rank in range(application.ranks):
        names = [[group["backend"] for group in _groups(folder, rank)] for folder in (gloo, replaced)]
        if names[0] != names[1]:
            raise Failure(f"the backends of rank {rank} are called {names[1]} under the switch, wanted {names[0]}")
        with np.load(gloo / f"results-{rank}.npz") as wanted, np.load(replaced / f"results-{rank}.npz") as got:
            for name in wanted:
                difference = _difference(f"{name} of rank {rank}", got[name], wanted[name], application.roundings)
                largest = max(largest, difference)
    return largest


def compare_outcomes(application, gloo, replaced):
    """Returns how each test of a suite ended on the last rank. Every rank must have the same in both folders."""
    differences = {}
    for rank in range(application.ranks):
        wanted, got = (_saved(folder, "outcomes", rank) for folder in (gloo, replaced))
        for test in wanted | got:
            over_gloo, over_pycoll = wanted.get(test, "not run"), got.get(test, "not run")
            if over_gloo != over_pycoll:
                differences.setdefault(test, f"  {test}, rank {rank}: {over_pycoll}, but {over_gloo} over Gloo")
    if differences:
        heading = f"these tests end differently under the switch; see {replaced / 'log'}"
        raise Failure("\n".join([heading, *differences.values()]))
    return wanted


def _difference(what, got, wanted, roundings):
    if (got.dtype, got.shape) != (wanted.dtype, wanted.shape):
        raise Failure(f"{what}: got {got.dtype} {got.shape}, wanted {wanted.dtype} {wanted.shape}")
    allowed = roundings * np.finfo(np.float32).eps * abs(wanted).max() if wanted.dtype.kind == "f" else 0
    difference = float(abs(got - wanted).max())
    if not difference <= allowed:
        raise Failure(f"{what}: {difference:.1e} from Gloo's, wanted at most {allowed:.1e}")
    return difference


def _groups(folder, rank):
    return _saved(folder, "groups", rank)


def _saved(folder, kind, rank):
    try:
        return json.loads((folder / f"{kind}-{rank}.json").read_text())
    except FileNotFoundError:
        raise Failure(f"rank {rank} saved no results; see {folder / 'log'}") from None
