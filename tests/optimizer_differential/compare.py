"""What must hold between a script's ranks and its reference."""

import torch

import pycoll

from .draws import refusals
from .reference import is_statistic

#: Half of float32's digits, and of float64's. Rounding costs a few last bits, and a step moves weights by about 0.01.
TOLERANCES = {name: torch.finfo(getattr(torch, name)).eps ** 0.5 for name in ("float32", "float64")}


def differences(script, results, wanted):
    """Yields a sentence for each. results: of each rank. wanted: of each worker in the reference."""
    first = int(script.has_dedicated_server)
    for rank, got in enumerate(results):
        own = wanted[max(rank - first, 0)]
        own = {name: x for name, x in own.items() if rank >= first or not name.startswith("the norm")}
        statistics = [name for name in own if is_statistic(name) and script.wrapper == "LocalSGD"]
        for name, error in _errors(script, got, own, own.keys() - statistics):
            yield f"rank {rank}: {name} is off by {error:.2g}"
        if rank == 0 and _errors(script, got, wanted[0], statistics):
            yield "rank 0 has other running statistics"


def _errors(script, got, wanted, names):
    errors = ((name, float(((got[name] - wanted[name]).abs() / (1 + wanted[name].abs())).max())) for name in names)
    return sorted((name, error) for name, error in errors if not error <= TOLERANCES[script.dtype])


def refusal(script, errors):
    """The words by which all ranks have refused the script, or None. errors: each rank's class and text, or None."""
    if not all(error and issubclass(error[0], pycoll.Error) for error in errors):
        return None
    # A dedicated server, or a rank that has not used the layer in question, learns of it from the others' exit.
    texts = [text for kind, text in errors if kind is not pycoll.PeerFailed]
    return next((words for words in refusals(script) if texts and all(words in text for text in texts)), None)
