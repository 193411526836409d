"""Keeps the processes of a federation on the same layout of a torch model, and on the same frozen weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from ..base.arguments import check_name
from ..base.logger import log
from ..base.migrations import lift_keras_federation
from ..comm import Communicator
from ..errors import InvalidArgument
from ..runtime.messages.agreement import agreement
from .clients import TorchClients, bind_layout, is_customized, use_layout
from .keras_clients import KerasClients
from .method import Method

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
    """The model's layout and frozen weights, on which all processes of a federation agree.

    Which tensors are exchanged is decided at construction and when a state dict is loaded. The processes agree on it
    before the first round of a run.

    `layout` is None for clients that define their own flat array, and then there is nothing to check or convert.
    `base` holds the frozen weights in the model's flat array, and is None if there are none.
    frozen: as for Federation.
    """

    def __init__(self, clients: Any, method: Method, frozen: str | None = None) -> None:
        if frozen is not None:
            check_name("Federation", "frozen", frozen, ("shared", "local", "average"))
        self._clients, self._is_collective, self._has_run = clients, False, False
        self._warnings: set[str] = set()
        self.layout: Layout | None = None
        self.base: FrozenWeights | None = None
        self.shows_frozen = False  # whether the clients' parameters() includes the frozen weights
        self.is_shared = False
        self.is_unsent = False  # whether the program has brought frozen weights that other ranks may lack
        self._facts: dict[str, str] = {}
        self.outline: dict[str, str] = {}
        if isinstance(clients, TorchClients):
            self._bind(clients, method, frozen)
        elif isinstance(clients, KerasClients):
            self._facts = clients._facts()
            if method.privacy and clients._has_batch_norm:
                raise InvalidArgument(
                    "Federation: the model has BatchNormalization, whose statistics the noise of privacy would ruin; "
                    "wanted GroupNormalization or LayerNormalization, or that layer with trainable=False"
                )

    def _bind(self, clients: TorchClients, method: Method, frozen: str | None) -> None:
        from .model.buffers import role_hint
        from .model.frozen import FrozenWeights

        role = frozen or _default_role(clients)
        layout = bind_layout(clients, "average")
        if method.privacy and (names := layout.buffers.by_default):
            raise InvalidArgument(
                f"Federation: the noise of privacy may ruin the statistics in {names[0]!r}, and without them the model "
                f"is not whole; wanted a layer such as GroupNorm instead, or {role_hint(names[0])}"
            )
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
        elif frozen not in (None, "local") and not all(p.requires_grad for p in clients.model.parameters()):
            raise InvalidArgument(
                f"Federation: frozen is {role!r}, wanted 'local' or None, since only a float32 or float64 model "
                "without floating-point buffers has frozen weights in its flat array; to exchange them, freeze them "
                "after constructing the Federation"
            )
        self._facts, self.outline = layout.facts(), {OUTLINE: layout.outline()} if self.is_shared else {}

    @property
    def _is_keras(self) -> bool:
        return isinstance(self._clients, KerasClients)

    @property
    def has_frozen(self) -> bool:
        """Whether frozen weights are exchanged in every round."""
        return bool(self.layout and self.layout.has_frozen)

    @property
    def kept(self) -> FrozenWeights | None:
        """The federation's own copy of the frozen weights; None if they are local, or exchanged in every round."""
        return self.base if self.is_shared and not self.has_frozen else None

    @property
    def statistics(self) -> int:
        """The number of running statistics at the array's end, whose values can be far larger than weights."""
        if self.layout:
            return self.layout.statistics
        return self._clients._statistics if self._is_keras else 0

    @property
    def local_buffers(self) -> list[str]:
        """The names of the buffers of which each client has its own values."""
        return self.layout.buffers.named("local") if self.layout else []

    def note_weights(self) -> None:
        """Records a few elements of each trained weight, from which check_loaded() detects a later change.

        The record is stored on the clients object, since several federations may share that object.
        """
        if sample := self._sample():
            vars(self._clients)["_last_sample"] = sample

    def check_loaded(self, parameters: np.ndarray, *, is_first: bool = False) -> None:
        """Warns if the user's program has given the model weights that differ from `parameters`, the federation's.

        The next round would ignore those weights. They are not adopted, since programs also use the model to evaluate
        or to fine-tune.
        is_first: whether no round has run. There is nothing to evaluate yet, so it raises InvalidArgument instead,
            unless these clients were in an earlier run.
        """
        before, now = getattr(self._clients, "_last_sample", {}), self._sample()
        if any(before.get(name, own) != own for name, own in now.items()) and now != self._sample(parameters):
            sentence = (
                "the model has got other weights, but the next round starts from Federation.parameters; set "
                "federation.parameters = clients.parameters(), or call clients.assign(federation.parameters)"
            )
            if is_first and not hasattr(self._clients, "_has_federated"):
                raise InvalidArgument(f"Federation.run: {sentence}")
            self.warn_once(sentence)
        if now:
            vars(self._clients)["_has_federated"] = True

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
        """Returns the part that rounds exchange of an array in the form of the clients' parameters()."""
        return self.layout.exchanged(np.asarray(parameters)) if self.layout and self.shows_frozen else parameters

    def padded(self, array: np.ndarray, sizes: Sizes = None) -> np.ndarray:
        """Converts a flat residual or optimizer moment to the current layout, with zeros for the tensors that it lacks.

        sizes: the number of elements of each tensor in `array`, if a state dict lists them.
        """
        if not self.layout:
            return array
        if sizes:
            return self.layout.converted(array, sizes)
        return self.layout.widened(array) if self.has_frozen else self.layout.exchanged(array)

    def completed(self, parameters: np.ndarray, sizes: Sizes = None) -> np.ndarray:
        """Converts parameters to the current layout, with this process's values for the tensors that they lack."""
        if not self.layout:
            return parameters
        if sizes:
            own = self.completed(self.layout.read(self.layout.at_start))
            return self.layout.converted(parameters, sizes, own.astype(parameters.dtype, copy=False))
        return self.base.added_to(parameters) if self.base and self.has_frozen else self.layout.exchanged(parameters)

    def lifted(self, state: dict[str, Any]) -> dict[str, Any]:
        """Migrates a state dict from older formats whose conversion needs the model. Only Keras has such formats."""
        if not self._is_keras:
            return state
        return lift_keras_federation(state, self._clients.model, self._clients._weights, self._clients.parameters())

    def lengths(self) -> set[int]:
        """Returns the lengths that a stored array of this model may have."""
        return self.layout.lengths if self.layout else set()

    # ---- Frozen weights

    def include_frozen(self, why: str) -> bool:
        """Makes every round exchange the frozen weights too, and logs `why`. Call it before a run.

        Returns False if they are exchanged already, or there are none.
        """
        if not (self.layout and self.base) or self.has_frozen:
            return False
        log.warning("federation: frozen weights travel in every round, because %s", why)
        self.layout.include_frozen()
        self._facts = self.layout.facts()
        return True

    def average_frozen(self, why: str) -> None:
        """Adds the frozen weights to every round's exchange, and accepts updates of them. Call it before a run."""
        self.include_frozen(why)
        if self.layout:
            self.layout.learn_all()

    def take_frozen(self, values: np.ndarray, source: str) -> None:
        """Adopts frozen weights in the form of FrozenWeights.read(), and warns if they differ from the current ones."""
        assert self.layout and self.base
        if np.array_equal(values, self.base.read(), equal_nan=True):
            self.base.restore(self.base.changed())
            return
        log.warning("federation: the frozen weights of %s replace the model's, which differ", source)
        self.base.write(values)
        self._facts = self.layout.facts()

    def replace_frozen(self, parameters: np.ndarray, source: str, sizes: Sizes = None) -> None:
        """Adopts the frozen weights in a full-length array, or in an array of the tensors in `sizes`.

        Other processes get them with the next run.
        """
        assert self.layout and self.base
        sizes = sizes or self.layout.sizes(self.layout.with_frozen)
        self.take_frozen(self.layout.converted(parameters, sizes, self.base.read(), self.layout.frozen), source)
        self.is_unsent = True

    def reconcile(self, *, may_copy: bool = True) -> None:
        """Resolves a difference between the model's frozen weights and the federation's copy, with a warning.

        The model is reset to the copy if the weights were trained, or if `may_copy` is false. Otherwise the copy is
        updated.
        """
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
            self._facts = self.layout.facts()

    def check_frozen(self) -> None:
        """Raises InvalidArgument if the program has unfrozen a weight for which the server accepts no updates."""
        if not (self.layout and self.base):
            return
        if names := self.layout.unfrozen().intersection(self.layout.frozen) - self.layout.learning:
            raise InvalidArgument(
                f"Federation.run: {min(names)!r} was unfrozen after the Federation was constructed, wanted it frozen; "
                f"{HOW_TO_AVERAGE}"
            )

    # ---- Other processes

    def facts(self) -> dict[str, str]:
        return self._facts | ({WITH_FROZEN: "yes"} if self.has_frozen else {})

    def updated(self) -> str:
        """Returns a hexadecimal bit mask of the tensors for which the server accepts updates.

        It is "0" if the model has frozen weights that are not exchanged.
        """
        if not self.layout or self.layout.count < max(self.layout.lengths):
            return "0"
        return f"{sum(1 << i for i, name in enumerate(self.layout.names) if name in self.layout.learning):x}"

    def follow(self, updated: str) -> None:
        """Sets, at a party, which tensors may be updated, from the mask that the server's updated() has returned."""
        if self.layout and self.has_frozen:
            mask = int(updated, 16)
            self.layout.learning = {name for i, name in enumerate(self.layout.names) if mask >> i & 1}

    def has_outline_of(self, peer_facts: Mapping[str, Any]) -> bool:
        """Returns whether a peer's model differs from ours at most in which weights are frozen, and in their values."""
        return self.is_shared and self.agrees_with(peer_facts, "", self.outline)

    def agrees_with(self, peer_facts: Mapping[str, Any], kind: str, facts: Mapping[str, str] | None = None) -> bool:
        """Returns whether a peer has the same value for each entry of `facts` whose name begins with `kind`.

        facts: digests and settings by name; by default those of this process's model.
        """
        return all(
            peer_facts.get(name) == fact for name, fact in (facts or self._facts).items() if name.startswith(kind)
        )

    def can_supply(self, peer_facts: Mapping[str, Any]) -> bool:
        """Returns whether sending a peer the frozen weights would make its model equal to this one.

        peer_facts: the digests and settings that describe the peer's model.
        """
        return bool(self.kept) and self.has_outline_of(peer_facts) and self.agrees_with(peer_facts, "exchanged")

    def compare(self, comm: Communicator, server: int) -> None:
        """Compares the ranks' models, collectively, and sends the frozen weights where these differ.

        Raises MismatchError if the models differ in what the server cannot send.
        """
        if comm.size == 1 or not all(all_facts := comm.allgather_object(self._facts | self.outline)):
            return
        if not all(self.agrees_with(each, "") for each in all_facts):
            if all(map(self.can_supply, all_facts)):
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

    def begin_run(self, comm: Communicator, server: int) -> None:
        """Gives all ranks the layout and frozen weights that any rank has loaded since the last run.

        It is collective in a simulation. A deployed party gets them in its handshake instead.
        """
        if not (layout := self.layout):
            return
        is_own_layout = use_layout(self._clients, layout) or not self._has_run
        names = layout.unfrozen().union(layout.at_start)
        flags = self.has_frozen, layout.learns_all, self.is_unsent, not self.kept or bool(self.kept.changed()), names
        all_flags = comm.allgather_object(flags) if self._is_collective else [flags]
        have_frozen, learn_all, are_unsent, have_changed, trained = map(list, zip(*all_flags, strict=True))
        if len(all_flags) > 1:
            del have_changed[server]  # New frozen weights count only if all clients have them.
        if flags[3]:
            self.reconcile(may_copy=is_own_layout and all(have_changed))
        if any(have_frozen):
            (self.average_frozen if any(learn_all) else self.include_frozen)("they do on another rank")
            layout.learn(set(layout.frozen) & set().union(*trained))
        elif self._is_collective and any(are_unsent):
            self._broadcast(comm, server)
        self.is_unsent, self._has_run = False, True


def _default_role(clients: TorchClients) -> str:
    """Returns the default of Federation(frozen=) for these clients.

    Clients with an optimizer or the model's own loss tend to fine-tune a base model that is too large to copy.
    """
    needs_loss = type(clients).train is TorchClients.train
    return "local" if callable(clients.optimizer) or (clients.loss is None and needs_loss) else "shared"
