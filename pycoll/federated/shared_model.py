"""Keeps the processes of a federation, and the states that they load, on the same layout of a torch model."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from ..comm import Communicator
from ..errors import InvalidArgument
from ..logger import log
from ..messages.agreement import agreement
from ..messages.state_dicts import Entries
from .clients import TorchClients, bind_layout, use_layout
from .method import Method

if TYPE_CHECKING:
    from .model.layout import Layout

Sizes = dict[str, int] | None  # the elements of each tensor in a flat array, in its order

#: A fact of the handshake, and the reason by which a server asks a party to exchange frozen weights too.
WITH_FROZEN = "with frozen"


class SharedModel:
    """`layout` is None for clients that define their own flat array, and then there is nothing to check or convert."""

    def __init__(self, clients: Any, method: Method) -> None:
        self._clients, self._is_collective = clients, False
        self.layout: Layout | None = None
        if isinstance(clients, TorchClients):
            # Statistics would use up the clipping norm, and noise ruins a small variance.
            layout = bind_layout(clients, "local" if method.privacy else "average")
            self.layout = layout if clients.parameters().size == layout.count else None
            if not clients.buffers and any(name.endswith("running_var") for name in layout.buffers.named("local")):
                log.warning("federation: privacy keeps BatchNorm statistics local; see TorchClients(buffers=)")
        self._facts = self.layout.facts() if self.layout else {}

    @property
    def has_frozen(self) -> bool:
        return bool(self.layout and self.layout.has_frozen)

    def facts(self) -> dict[str, str]:
        return self._facts | ({WITH_FROZEN: "yes"} if self.has_frozen else {})

    def lengths(self) -> set[int]:
        """Those that a stored array of this model may have."""
        return self.layout.lengths if self.layout else set()

    def include_frozen(self, why: str) -> bool:
        """Exchanges frozen weights from now on, as version 0.1.0 did. Returns whether that is a change."""
        if not self.layout or self.layout.count == max(self.lengths()):
            return False
        log.warning("federation: frozen weights travel in every round, because %s", why)
        self.layout.include_frozen()
        self._facts = self.layout.facts()
        return True

    def compare(self, comm: Communicator) -> None:
        """Collective. Raises MismatchError if the ranks' models differ in what the server cannot send them."""
        if comm.size == 1 or not all(every := comm.allgather_object(self._facts)):
            return
        if any(each != self._facts for each in every):
            self.include_frozen("the ranks' models differ; seed torch before building them")
        with agreement(comm, "Federation") as facts:
            facts.update(self._facts)
        self._is_collective = True

    def begin_run(self, comm: Communicator) -> None:
        """Collective in a simulation."""
        if not self.layout:
            return
        use_layout(self._clients, self.layout)
        if unfrozen := self.layout.unfrozen():
            self.include_frozen(f"{unfrozen[0]!r} was unfrozen after the start")
        if self._is_collective and any(comm.allgather_object(self.has_frozen)):
            self.include_frozen("they do on another rank")

    def padded(self, array: np.ndarray, sizes: Sizes = None) -> np.ndarray:
        """A residual or an optimizer's moment in the present layout. sizes: of its tensors, if a state names them."""
        return self._converted(array, sizes, None)

    def completed(self, parameters: np.ndarray, sizes: Sizes = None) -> np.ndarray:
        """The parameters in the present layout, with the model's values for the tensors that they lack."""
        is_needed = sizes or self.has_frozen
        return self._converted(parameters, sizes, self.layout.read() if self.layout and is_needed else None)

    def _converted(self, array: np.ndarray, sizes: Sizes, fill: np.ndarray | None) -> np.ndarray:
        if not self.layout:
            return array
        return self.layout.converted(array, sizes, fill) if sizes else self.layout.padded(array, fill)

    def state(self) -> dict[str, Any]:
        if not self.layout:
            return {}
        sizes = self.layout.sizes(self.layout.names)
        return {"model": {"sizes": sizes, "frozen": self.layout.digest_without(sizes)}}

    def sizes_in(self, saved: Entries, count: int) -> Sizes:
        """The tensors of a state with so many parameters. Raises InvalidArgument for the state of another model."""
        if not self.layout or "model" not in saved.state:
            return None
        listed = saved.part("model").part("sizes")
        sizes = {name: listed.whole(name) for name in listed.state}
        if sum(sizes.values()) != count:
            raise saved.damaged(f"its tensors have {sum(sizes.values())} elements, and its parameters {count}")
        if not self.layout.fits(sizes) or saved.part("model").get("frozen") != self.layout.digest_without(sizes):
            raise InvalidArgument(
                "Federation: the state belongs to a model with other parameters or other frozen weights, wanted the "
                "same model; if frozen weights are random, seed torch before building it"
            )
        return sizes

    def make_room(self, sizes: Sizes, count: int) -> None:
        """For the parameters of a state."""
        if self.layout and (self.layout.lacks(sizes) if sizes else count > self.layout.count):
            self.include_frozen("the state has them")
