"""Keeps the processes of a federation on the same layout of a torch model, and on the same frozen weights."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from ..base.arguments import check_name
from ..base.logger import log
from ..comm import Communicator
from ..errors import InvalidArgument
from ..runtime.messages.agreement import agreement
from .clients import TorchClients, bind_layout, is_customized, use_layout
from .fusion import Distill
from .keras_clients import KerasClients
from .method import Method
from .protocol import Frozen

if TYPE_CHECKING:
    from .model.frozen import FrozenWeights
    from .model.layout import Layout

Sizes = dict[str, int] | None  # the elements of each tensor in a flat array, in its order

#: A fact of the handshake, and the reason by which a server asks a party to exchange frozen weights too.
WITH_FROZEN = "with frozen"
#: What a process adds to its facts if it takes the server's frozen weights: a digest of all else in its model.
OUTLINE = "model outline"
HOW_TO_AVERAGE = "Federation(frozen='average') treats frozen weights like the others"


class SharedModel:
    """`layout` is None for clients that define their own flat array, and then there is nothing to check or convert.

    `base` is None unless the layout has a longer form with frozen weights. frozen: as for Federation.
    """

    def __init__(self, clients: Any, method: Method, frozen: str | None = None) -> None:
        if frozen is not None:
            check_name("Federation", "frozen", frozen, ("shared", "local", "average"))
        self._clients, self._is_collective, self._has_run = clients, False, False
        self._warnings: set[str] = set()
        self.layout: Layout | None = None
        self.base: FrozenWeights | None = None
        self.shows_frozen = False  # whether the clients' parameters() has them
        self.is_default, self.is_shared = frozen is None, False
        self.is_unsent = False  # whether a state has brought frozen weights that other processes may lack
        self.takes_frozen: dict[type, bool] = {}  # for each custom rule that has run, whether on arrays with them
        self._facts: dict[str, str] = {}
        self.outline: dict[str, str] = {}
        if isinstance(clients, TorchClients):
            self._bind(clients, method, frozen or _default_role(clients))
        elif isinstance(clients, KerasClients):
            self._facts = clients._facts()
            if method.privacy and clients._statistics:
                raise InvalidArgument(
                    "Federation: the model has BatchNormalization, whose statistics the noise of privacy would ruin; "
                    "wanted GroupNormalization or LayerNormalization, or that layer with trainable=False"
                )

    def _bind(self, clients: TorchClients, method: Method, role: str) -> None:
        from .model.frozen import FrozenWeights

        # Statistics would use up the clipping norm, and noise ruins a small variance.
        layout = bind_layout(clients, "local" if method.privacy else "average")
        if not clients.buffers and any(name.endswith("running_var") for name in layout.buffers.named("local")):
            log.warning("federation: privacy keeps BatchNorm statistics local; see TorchClients(buffers=)")
        initial = clients.parameters() if is_customized(clients) else None
        if (size := max(layout.lengths) if initial is None else initial.size) not in layout.lengths:
            return
        self.layout, self.shows_frozen = layout, size > layout.count
        self.is_shared = role != "local" and size == max(layout.lengths)
        if layout.frozen:
            self.base = base = FrozenWeights(layout, is_copied=self.is_shared)
            if self.is_shared and initial is not None and base.differ_from(initial):
                base.write(layout.converted(initial, layout.sizes(layout.with_frozen), base.read(), layout.frozen))
            if role == "average":
                layout.include_frozen()
                layout.learn_all()
        elif role != "local" and not self.is_default and not all(p.requires_grad for p in clients.model.parameters()):
            log.warning("federation: frozen=%r has no effect, since this model's flat array lacks them", role)
        self._facts, self.outline = layout.facts(), {OUTLINE: layout.outline()} if self.is_shared else {}

    @property
    def _is_keras(self) -> bool:
        return isinstance(self._clients, KerasClients)

    @property
    def has_frozen(self) -> bool:
        """Whether frozen weights travel in every round."""
        return bool(self.layout and self.layout.has_frozen)

    @property
    def kept(self) -> FrozenWeights | None:
        """The federation's own frozen weights, unless they travel."""
        return self.base if self.is_shared and not self.has_frozen else None

    @property
    def statistics(self) -> int:
        """How many elements at the array's end are running statistics, and so far larger than weights may be."""
        if self.layout:
            return self.layout.statistics
        return self._clients._statistics if self._is_keras else 0

    def note_weights(self) -> None:
        """Remembers how a federation leaves the clients' model. The clients keep it, since several may share them."""
        if sample := self._sample():
            vars(self._clients)["_last_sample"] = sample

    def warn_if_loaded(self, parameters: np.ndarray) -> None:
        """Programs also use the model to evaluate or to fine-tune, so its weights never replace the federation's."""
        before, now = getattr(self._clients, "_last_sample", {}), self._sample()
        if any(before.get(name, own) != own for name, own in now.items()) and now != self._sample(parameters):
            self.warn_once(
                "the model has got other weights, but the next round starts from Federation.parameters; to start from "
                "the model's, set federation.parameters = clients.parameters()"
            )

    def _sample(self, parameters: np.ndarray | None = None) -> dict[str, bytes]:
        if self.layout:
            return self.layout.sample(parameters)
        return self._clients._sample(parameters) if self._is_keras else {}

    def warn_once(self, sentence: str) -> None:
        if sentence not in self._warnings:
            self._warnings.add(sentence)
            log.warning("federation: %s", sentence)

    # ---- Arrays

    def initial(self) -> np.ndarray:
        if self.layout and not is_customized(self._clients):
            return self.layout.read()
        return self.exchanged(self._clients.parameters())

    def exchanged(self, parameters: np.ndarray) -> np.ndarray:
        """Takes what travels from an array in the form of the clients' parameters()."""
        return self.layout.exchanged(np.asarray(parameters)) if self.layout and self.shows_frozen else parameters

    def padded(self, array: np.ndarray, sizes: Sizes = None) -> np.ndarray:
        """A residual or an optimizer's moment in the present layout. sizes: of its tensors, if a state names them."""
        if not self.layout:
            return self._clients._completed(array, with_zeros=True) if self._is_keras else array
        if sizes:
            return self.layout.converted(array, sizes)
        return self.layout.widened(array) if self.has_frozen else self.layout.exchanged(array)

    def completed(self, parameters: np.ndarray, sizes: Sizes = None) -> np.ndarray:
        """The parameters in the present layout, with this process's values for the tensors that they lack."""
        if not self.layout:
            return self._clients._completed(parameters) if self._is_keras else parameters
        if sizes:
            own = self.completed(self.layout.read(self.layout.at_start))
            return self.layout.converted(parameters, sizes, own.astype(parameters.dtype, copy=False))
        return self.base.added_to(parameters) if self.base and self.has_frozen else self.layout.exchanged(parameters)

    def lengths(self) -> set[int]:
        """Those that a stored array of this model may have."""
        return self.layout.lengths if self.layout else set()

    # ---- What becomes of frozen weights

    def include_frozen(self, why: str) -> bool:
        """Exchanges frozen weights from now on, as version 0.1.0 did. Returns whether that is a change."""
        if not (self.layout and self.base) or self.has_frozen:
            return False
        log.warning("federation: frozen weights travel in every round, because %s", why)
        self.layout.include_frozen()
        self._facts = self.layout.facts()
        return True

    def exclude_frozen(self) -> None:
        """Undoes include_frozen() at a party."""
        assert self.layout and self.base
        self.layout.exclude_frozen()
        self.base.restore(self.base.changed())
        self._facts = self.layout.facts()

    def average_frozen(self, why: str) -> None:
        """From now on, the server accepts updates of frozen weights too."""
        self.include_frozen(why)
        if self.layout:
            self.layout.learn_all()

    def take_frozen(self, values: np.ndarray, whose: str) -> None:
        """values: as FrozenWeights.read() gives them."""
        assert self.layout and self.base
        if np.array_equal(values, self.base.read(), equal_nan=True):
            self.base.restore(self.base.changed())
            return
        log.warning("federation: the frozen weights of %s replace the model's, which differ", whose)
        self.base.write(values)
        self._facts = self.layout.facts()

    def flags(self, method: Method, *, is_deployed: bool) -> Frozen:
        """What the server tells its clients with a request."""
        if not self.layout:
            return Frozen(0)
        flags = Frozen.INCLUDED if self.has_frozen else Frozen(0)
        if self.layout.learns_all or not self.base:
            return flags | Frozen.AVERAGED
        # A change of the layout would reveal something about a client's data that no noise hides. And a server whose
        # own script never changes frozen weights does not let its parties do so.
        is_open = self.is_shared and not method.privacy and (not is_deployed or is_customized(self._clients))
        return flags | Frozen.OPEN if is_open else flags

    def follow(self, flags: Frozen) -> bool:
        """The clients' side of flags(). Returns whether the layout has changed."""
        return Frozen.INCLUDED in flags and self.include_frozen("the server sends them")

    def reconcile(self, *, may_copy: bool = True) -> None:
        """Settles a difference between the federation's frozen weights and the model's."""
        if not (self.layout and (base := self.kept) and (names := base.changed())):
            return
        tensors = self.layout.tensors(names).values()
        is_trained = any(each.grad is not None or (self._has_run and each.requires_grad) for each in tensors)
        if is_trained or not may_copy:
            self.warn_once("the model's frozen weights have changed, and are reset to the federation's")
            base.restore(names)
        else:
            self.warn_once(
                "the model's frozen weights have changed, and the federation goes on with the new ones; "
                "Federation(frozen='average') would reset them"
            )
            base.copy_again()

    def follow_unfrozen(self, elsewhere: Iterable[str] = ()) -> None:
        """Trains what has been unfrozen here or on other ranks."""
        if self.layout:
            self.layout.learn(unfrozen := self.layout.unfrozen().union(elsewhere))
            if unfrozen:
                self.include_frozen(f"{min(unfrozen)!r} was unfrozen after the start")

    # ---- Other processes

    def facts(self) -> dict[str, str]:
        return self._facts | ({WITH_FROZEN: "yes"} if self.has_frozen else {})

    def has_outline_of(self, theirs: Mapping[str, Any]) -> bool:
        """Whether the models differ at most in which weights are frozen, and in the values of these."""
        return self.is_shared and self.agrees_with(theirs, "", self.outline)

    def agrees_with(self, theirs: Mapping[str, Any], kind: str, facts: Mapping[str, str] | None = None) -> bool:
        """kind: how the names of the facts begin."""
        return all(theirs.get(name) == fact for name, fact in (facts or self._facts).items() if name.startswith(kind))

    def can_supply(self, theirs: Mapping[str, Any]) -> bool:
        """Whether a process with these facts has this model once it has got the frozen weights."""
        return bool(self.kept) and self.has_outline_of(theirs) and self.agrees_with(theirs, "exchanged")

    def compare(self, comm: Communicator, server: int, method: Method) -> None:
        """Collective. Raises MismatchError if the ranks' models differ in what the server cannot send them."""
        if comm.size == 1 or not all(every := comm.allgather_object(self._facts | self.outline)):
            return
        if not all(self.agrees_with(each, "") for each in every):
            # What codecs and seeded noise do depends on the array's length, which has always been the long one here.
            is_exact = not (method.codec or method.downlink or (method.privacy and method.privacy.seed is not None))
            if is_exact and all(map(self.can_supply, every)):
                self._broadcast(comm, server)
            else:
                self.include_frozen("the ranks' models differ; seed torch before building them")
        with agreement(comm, "Federation") as facts:
            facts.update(self._facts)
        self._is_collective = True

    def _broadcast(self, comm: Communicator, server: int) -> None:
        assert self.base
        own = self.base.read()
        values = comm.broadcast(own if comm.rank == server else np.empty_like(own), server)
        self.take_frozen(values, "the server")

    def begin_run(self, comm: Communicator, server: int, method: Method, *, is_party: bool) -> None:
        """Collective in a simulation. A party exchanges frozen weights only when its server asks for that."""
        if not (layout := self.layout):
            return
        is_ours = use_layout(self._clients, layout) or not self._has_run
        names = layout.unfrozen() | set(layout.at_start if self.has_frozen or not self.base else ())
        own = self.has_frozen, self.is_unsent, not self.kept or bool(self.kept.changed()), names
        every = comm.allgather_object(own) if self._is_collective else [own]
        have_frozen, are_unsent, have_changed, trained = map(list, zip(*every, strict=True))
        if len(every) > 1:
            del have_changed[server]  # New frozen weights count only if all clients have them.
        if own[2]:
            self.reconcile(may_copy=is_ours and all(have_changed))
        if self._is_collective and any(are_unsent) and not any(have_frozen):
            self._broadcast(comm, server)
        self.is_unsent, self._has_run = False, True
        if is_party:
            layout.learn(layout.unfrozen())
            return
        if isinstance(rule := method.aggregate, Distill) and self._differs_in_frozen(rule.model):
            self.include_frozen("the model of Distill has others")
        self.follow_unfrozen(set(layout.frozen) & set().union(*trained))
        if any(have_frozen):
            self.include_frozen("they do on another rank")

    def _differs_in_frozen(self, model: Any) -> bool:
        if not self.shows_frozen or self.has_frozen or model is None or model is self._clients.model:
            return False
        return bind_layout(TorchClients(model, None, []), "average").facts() != self._facts


def _default_role(clients: TorchClients) -> str:
    """Version 0.1.0, whose programs need the federation to keep frozen weights, could not run the other clients."""
    needs_loss = type(clients).train is TorchClients.train
    return "local" if callable(clients.optimizer) or (clients.loss is None and needs_loss) else "shared"
