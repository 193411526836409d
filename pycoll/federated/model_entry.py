"""The "model" entry of a federation's state dict, which names the tensors that make up the saved flat arrays."""

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..errors import InvalidArgument
from ..training.state.state_dicts import Entries
from .shared_model import SharedModel, Sizes

VERSION = 2


def entry_of(model: SharedModel, *, is_long: bool) -> dict[str, Any]:
    """Returns {"model": ...} for a state dict, or {} if the model has no torch Layout.

    is_long: whether the saved arrays include the shared frozen weights, which rounds do not exchange.
    """
    if not (layout := model.layout):
        return {}
    sizes = layout.sizes(layout.with_frozen if is_long else layout.names)
    constant = list(layout.sizes(layout.frozen)) if is_long else []
    entry = {"version": VERSION, "sizes": sizes, "frozen": layout.digest_without(sizes)}
    return {"model": entry | {"constant": constant, "averaged": layout.learns_all}}


@dataclass
class ModelEntry:
    """The parsed "model" entry of a federation's state dict.

    sizes: the number of elements of each tensor in the saved flat arrays, by name and in order.
    constant: the saved tensors that rounds did not exchange.
    is_averaged: whether the server accepted updates of frozen weights.
    """

    sizes: Sizes = None
    constant: list[str] = field(default_factory=list)
    is_averaged: bool = False

    @staticmethod
    def is_long(saved: Entries) -> bool:
        return "model" in saved.state and bool(saved.part("model").state.get("constant"))

    @staticmethod
    def read(saved: Entries, model: SharedModel, count: int) -> ModelEntry:
        """Parses the "model" entry of a state dict whose flat parameters have `count` elements.

        Raises InvalidArgument if the state dict is damaged, or belongs to another model.
        """
        if not model.layout or "model" not in saved.state:
            return ModelEntry()
        entry = saved.part("model").versioned(VERSION)
        listed = entry.part("sizes")
        sizes = {name: listed.whole(name) for name in listed.state}
        if sum(sizes.values()) != count:
            raise saved.damaged(f"its tensors have {sum(sizes.values())} elements, and its parameters {count}")
        if not model.layout.fits(sizes) or entry.get("frozen") != model.layout.digest_without(sizes):
            raise InvalidArgument(
                "Federation: the state belongs to a model with other parameters or other frozen weights, wanted the "
                "same model; if frozen weights are random, seed torch, or save them with Federation(frozen='shared')"
            )
        constant = entry.get("constant")
        if not (isinstance(constant, list) and all(isinstance(name, str) and name in sizes for name in constant)):
            raise entry.wrong("constant", "a list of the state's tensors")
        return ModelEntry(sizes, constant, entry.flag("averaged"))

    def make_room(self, model: SharedModel, parameters: np.ndarray) -> None:
        """Prepares the model for loading `parameters` from a state dict, which may include frozen weights.

        If they were saved as constants, the model adopts them. If they were exchanged in rounds, that is switched on.
        """
        if not ((layout := model.layout) and model.base) or model.has_frozen:
            return
        stored = layout.sizes(layout.frozen).keys() & (self.sizes or {})
        if self.sizes and stored and stored <= set(self.constant):
            model.replace_frozen(parameters, "the state", self.sizes)
        elif stored or (not self.sizes and parameters.size > layout.count):
            model.include_frozen("the state has them")
        else:
            model.reconcile()
