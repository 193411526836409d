"""Keeps the processes of a federation, and the states that they load, on the same layout of a torch model."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np

from ..comm import Communicator
from ..errors import InvalidArgument
from ..logger import log
from ..messages.agreement import agreement
from ..messages.state_dicts import Entries
from .clients import TorchClients, bind_layout, use_layout
from .fusion import Distill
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
        self._shows_frozen = self._has_warned = False
        if isinstance(clients, TorchClients):
            # Statistics would use up the clipping norm, and noise ruins a small variance.
            layout = bind_layout(clients, "local" if method.privacy else "average")
            size = max(layout.lengths) if type(clients) is TorchClients else clients.parameters().size
            if size in layout.lengths:
                self.layout, self._shows_frozen = layout, size > layout.count
            if not clients.buffers and any(name.endswith("running_var") for name in layout.buffers.named("local")):
                log.warning("federation: privacy keeps BatchNorm statistics local; see TorchClients(buffers=)")
        self._facts = self.layout.facts() if self.layout else {}

    @property
    def has_frozen(self) -> bool:
        return bool(self.layout and self.layout.has_frozen)

    def facts(self) -> dict[str, str]:
        return self._facts | ({WITH_FROZEN: "yes"} if self.has_frozen else {})

    def initial(self) -> np.ndarray:
        if self.layout and type(self._clients) is TorchClients:
            return self.layout.read()
        return self.exchanged(self._clients.parameters())

    def shown(self, parameters: np.ndarray) -> np.ndarray:
        """Converts what travels to the form of the clients' parameters()."""
        return self.layout.expanded(parameters) if self.layout and self._shows_frozen else parameters

    def exchanged(self, parameters: np.ndarray) -> np.ndarray:
        """The inverse of shown()."""
        return self.layout.exchanged(np.asarray(parameters)) if self.layout and self._shows_frozen else parameters

    @contextmanager
    def lent(self, parameters: np.ndarray) -> Iterator[np.ndarray]:
        """A client's own copy. It has the frozen weights only if the client may use them, since they can be large."""
        layout = self.layout
        if not (layout and self._shows_frozen and (type(self._clients) is not TorchClients or layout.unfrozen())):
            yield parameters.copy()
            return
        whole = layout.expanded(parameters)
        try:
            yield whole.copy()
        finally:
            if not layout.has_frozen:  # A change of frozen weights would reach other clients without clipping or noise.
                layout.write(whole)
        if (lost := layout.unfrozen() - layout.learning) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "federation: a client has unfrozen %r, whose updates are dropped until the server knows; to train it "
                "in some rounds only, freeze it after constructing the Federation",
                min(lost),
            )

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

    def begin_run(self, comm: Communicator, method: Method, is_party: bool) -> None:
        """Collective in a simulation. A party exchanges frozen weights only when its server asks for that."""
        if not self.layout:
            return
        use_layout(self._clients, self.layout)
        if is_party:
            self.layout.learn(self.layout.unfrozen())
            return
        if isinstance(rule := method.aggregate, Distill) and self._differs_in_frozen(rule.model):
            self.include_frozen("the model of Distill has others")
        own = self.has_frozen, self.layout.unfrozen()
        every = comm.allgather_object(own) if self._is_collective else [own]
        self.follow_unfrozen({name for _, names in every for name in names})
        if any(has_frozen for has_frozen, _ in every):
            self.include_frozen("they do on another rank")

    def _differs_in_frozen(self, model: Any) -> bool:
        if not self._shows_frozen or self.has_frozen or model is None or model is self._clients.model:
            return False
        return bind_layout(TorchClients(model, None, []), "average").facts() != self._facts

    def follow_unfrozen(self, elsewhere: Iterable[str] = ()) -> None:
        """Trains what has been unfrozen here or on other ranks."""
        if self.layout:
            self.layout.learn(unfrozen := self.layout.unfrozen().union(elsewhere))
            if unfrozen:
                self.include_frozen(f"{min(unfrozen)!r} was unfrozen after the start")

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
