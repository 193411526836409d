"""Converts data that earlier releases stored to the current layout, so that no other module handles old layouts.

docs/stability.md lists the formats, and tests/released/ has samples of each release. `import pycoll` loads this module,
so it imports nothing heavy.

No function modifies its arguments. Data that is newer or damaged is passed through, for the loader to reject.
"""

import importlib
import math
import sys
from collections.abc import Collection, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

State = Mapping[str, Any]


def _is_before_version(state: Any, version: int, key: str = "version") -> bool:
    """Returns whether `state` is a dict whose format version is below `version`. A missing version counts as 1."""
    return isinstance(state, Mapping) and type(got := state.get(key, 1)) is int and 1 <= got < version


def _without(state: State, *keys: str) -> dict[str, Any]:
    return {key: value for key, value in state.items() if key not in keys}


# ---- Error feedback


def lift_feedback(state: Any) -> Any:
    """Upgrades a rank's saved error-feedback state, so that its entry "feedback" has version 3.

    Releases up to 0.4.0 have no such entry. Versions 1 and 2 store "feed", the share of the residual that the Elias
    codec feeds back. Version 2 also stores "low_rank", the low-rank codec's feedback settings. Both keys are dropped,
    since the saved residuals and low-rank factors remain valid with the current settings.
    """
    if not isinstance(state, Mapping) or not _is_before_version(entry := state.get("feedback", {}), 3):
        return state
    return {**state, "feedback": {**_without(entry, "feed", "low_rank"), "version": 3}}


def lift_hook(state: State) -> dict[str, Any]:
    """Upgrades a rank's saved DDP hook state. The earliest versions lack the entries "buckets" and "passes"."""
    return {"buckets": [], "passes": state.get("step"), **state}


def lift_fsdp(state: State) -> dict[str, Any]:
    """Upgrades a rank's saved compress_fsdp state.

    Before version 4, there are no residuals for HSDP's all-reduce between replicas, so empty ones are added. The
    obsolete entry "dense_replicas" is dropped.
    """
    empty: State = {"shards": {}, "shard_scales": {}, "shard_residuals": {}} if _is_before_version(state, 4) else {}
    return {**empty, **_without(state, "dense_replicas")}


def lift_workers(states: Sequence[State], present: Collection[int], *, are_all: bool, averages: bool) -> list[State]:
    """Upgrades the saved states of a parameter server's workers. Versions 1 and 2 lack "workers" and "averages".

    present: the worker ranks of the run that loads the states.
    are_all: whether `states` has every saved worker's state. If not, the ranks in `present` count as saved workers too.
    averages: whether the loading run's mode averages the workers' updates; the default for the entry "averages".
    """
    workers = sorted({state["rank"] for state in states}.union(() if are_all else present))
    return [{"workers": workers, "averages": averages, **state} for state in states]


# ---- Local steps and gossip


def lift_local_steps(state: State, ranks: int, watches: Sequence[State]) -> State:
    """Upgrades the state dict entry "pycoll" of LocalSGD, DiLoCo or SparseLoCo to version 4.

    The "update_rule" entry of each model fragment is upgraded to its version 3.

    ranks: the number of ranks in the loading optimizer's update rule.
    watches: for each of the loading optimizer's fragments, the state dict of its EditWatch, which detects the script's
        changes to the weights.
    """
    saved: Any = state.get("fragments")
    fits = isinstance(saved, (list, tuple)) and len(saved) == len(watches)
    if not (fits and all(isinstance(each, Mapping) for each in saved)):
        return state
    fragments = []
    for fragment, watch in zip(map(dict, saved), watches, strict=True):
        if _is_before_version(state, 4):
            if "outer" in fragment:  # Version 1 has this name.
                fragment["outer_optimizer"] = fragment.pop("outer")
            fragment = {"resets": _no_resets(watch), "update_rule": {"rule": 1, "ranks": ranks}, **fragment}
        # A mean in flight is stored before the rule scales it, so any rule can go on from it.
        if _is_before_version(rule := fragment.get("update_rule", {}), 3, "rule") and "rule" in rule:
            fragment["update_rule"] = {**rule, "rule": 3}
        if fragment.get("mean") is not None:  # Up to 0.3.0, no parameter counts as masked.
            fragment.setdefault("unmasked", {"version": 1, "parameters": list(range(len(watch["freezes"])))})
        fragments.append(fragment)
    return {**state, "fragments": fragments}


def _no_resets(watch: State) -> State:
    """Returns the entry "resets" for a model fragment that was saved without one.

    It marks no parameter as replaced or frozen, and makes no loaded weights look as if the script had edited them.

    watch: the state dict of the fragment's EditWatch in the loading optimizer.
    """
    norms = watch["norms"].clone()
    norms[1] = math.inf  # The last step went so far that no difference from the sample is an edit.
    sets: State = {key: [] for key in ("replaced", "changed", "deferred", "frozen", "pinned", "stale")}
    return {**sets, "is_due": False, **watch, "norms": norms, "has_stepped": True}


def lift_gossip_optimizer(state: dict[str, Any], parameters: int) -> dict[str, Any]:
    """Upgrades a rank's saved GossipOptimizer state, which has no entry "resets" before version 4.

    parameters: the number of the optimizer's parameters.
    """
    if not _is_before_version(own := state.get("pycoll", ()), 4) or "gossip" not in own:
        return state
    resets = {"frozen": list(range(parameters)), "replaced": [], "watch": None}  # As right after an exchange.
    return {**state, "pycoll": {"resets": resets, **own}}


# ---- Trainer and Batches


def lift_trainer(state: Any) -> Any:
    """Upgrades a rank's part of a Trainer checkpoint. Version 3 does not record the last evaluation."""
    return {"evaluation": [], **state} if _is_before_version(state, 4) else state


def lift_batches(state: Any) -> Any:
    """Upgrades the saved state of a Batches object. Before version 3 it does not list the samples of lost ranks."""
    return {"again": [], **state} if _is_before_version(state, 3) else state


# ---- Pickles

#: Where the classes now are that pickles of version 1 name.
_PICKLED_MODULES = {
    "pycoll.compression": "pycoll.optim.compression",
    "pycoll.powersgd": "pycoll.codec.powersgd",
    "pycoll.schedule": "pycoll.codec.schedule",
}


class _PickledModules:
    """An import hook that maps the old module names in _PICKLED_MODULES to the current modules.

    It is last in sys.meta_path, so it does not slow down other imports.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in _PICKLED_MODULES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(_PICKLED_MODULES[module.__name__])


def serve_pickled_modules() -> None:
    """Installs an import hook, so that old pickles can be loaded although their classes' modules have moved."""
    sys.meta_path.append(_PickledModules())


def lift_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields of a pickled Compression under their present names."""
    return {"intra_node" if name == "everywhere" else name: value for name, value in fields.items()}


def lift_added_fields(fields: dict[str, Any], blank: object) -> dict[str, Any]:
    """Returns the fields of a pickled federated Method or Report, with missing ones taken from the instance `blank`."""
    return vars(blank) | fields


# ---- Federations


def lift_federation(state: State) -> dict[str, Any]:
    """Upgrades the saved state of a federation, a deployed server or a party. Damaged entries are not repaired."""
    lifted = {"host": [], "wide": False, **state}
    for key in ("model", "of"):  # In version 1, all tensors of the arrays have travelled.
        if _is_before_version(state.get(key), 2):
            lifted[key] = {**state[key], "version": 2, "constant": [], "averaged": False}
    if isinstance(server := state.get("server"), Mapping):
        lifted["server"] = {"training": {"version": 1, "metrics": {}}, "stops": {"version": 1, "runs": []}, **server}
    if _is_before_version(state.get("party"), 2) and "version" in state["party"]:
        # Version 1 was written only for a codec, which excludes privacy. Its residuals are by round.
        rounds = {"run": "assumed", "kind": "none", "noise": 0.0, "rate": 1.0, "clients": [], "updates": []}
        ledger = {"version": 1, "entries": [rounds | {"rounds": 1 + max([0, *state["residuals"]])}]}
        lifted["party"] = {**state["party"], "version": 2, "ledger": ledger}
    if _is_before_version(lifted.get("party"), 3) and "version" in lifted["party"]:
        lifted["party"] = {**lifted["party"], "version": 3, "last_round": None}
    return lifted


def lift_keras_federation(state: dict[str, Any], model: Any, weights: list[Any], parameters: Any) -> dict[str, Any]:
    """Upgrades a Keras federation's saved state by adding the weights that earlier releases did not store.

    Releases up to 0.7.0 omitted all weights that `buffers=` names. 0.6.0 also omitted the moving statistics of layers
    with the same name as a frozen layer.

    weights: the model's variables that the federation exchanges.
    parameters: the current values of `weights` as a flat array, from which the missing values are copied.
    """
    import numpy as np

    paths = [each.path.rpartition("/") for each in model.non_trainable_weights]
    frozen, trained = {layer for layer, _, name in paths if name in ("gamma", "beta")}, len(model.trainable_weights)
    sizes = [int(np.prod(each.shape)) for each in weights]
    in_0_7 = np.array(
        [i < trained or each.name in ("moving_mean", "moving_variance") for i, each in enumerate(weights)]
    )
    in_0_6 = in_0_7 & [i < trained or each.path.rpartition("/")[0] not in frozen for i, each in enumerate(weights)]

    def filled(array: Any, fill: Any) -> Any:
        for places in (np.repeat(are_stored, sizes) for are_stored in (in_0_7, in_0_6) if not are_stored.all()):
            if getattr(array, "shape", None) == (places.sum(),):
                whole = fill.astype(np.asarray(array).dtype)
                whole[places] = np.asarray(array)
                return whole
        return array

    lifted = dict(state)
    if "parameters" in state:
        lifted["parameters"] = filled(state["parameters"], parameters)
    for table in ("optimizer", "residuals"):
        if isinstance(state.get(table), Mapping):
            lifted[table] = {key: filled(array, np.zeros(sum(sizes))) for key, array in state[table].items()}
    return lifted
