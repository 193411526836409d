"""Matches a checkpoint's parameter names to a model's, ignoring the prefixes that DDP and torch.compile add."""

from collections.abc import Iterable

_WRAPPERS = ("module", "_orig_mod")  # what DistributedDataParallel and torch.compile add, at any depth


def match_names(saved: Iterable[str], own: Iterable[str]) -> dict[str, str]:
    """Maps each saved parameter name to the model's name (in `own`) for the same parameter, if there is one.

    The name parts "module" and "_orig_mod" are ignored. A model may itself have a submodule called "module", so names
    that differ only by such parts are paired in order of length.
    """
    candidates = by_plain_name(own)
    matched: dict[str, str] = {}
    for plain, names in by_plain_name(saved).items():
        ours = candidates.get(plain, [])
        if len(ours) == len(names):
            matched.update(zip(names, ours, strict=True))
        else:
            matched.update({name: name for name in names if name in ours})
    return matched


def by_plain_name(names: Iterable[str]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for name in sorted(set(names), key=lambda name: (len(name), name)):
        groups.setdefault(".".join(part for part in name.split(".") if part not in _WRAPPERS), []).append(name)
    return groups
