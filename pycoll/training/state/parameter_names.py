"""Names of parameters in a checkpoint, matched with those of a model that is wrapped differently."""

from collections.abc import Iterable

_WRAPPERS = ("module", "_orig_mod")  # what DistributedDataParallel and torch.compile add, at any depth


def match_names(saved: Iterable[str], own: Iterable[str]) -> dict[str, str]:
    """Returns the model's name for each saved name that has one.

    A model may itself have a part called "module". Names that differ only by such parts are paired by length.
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
