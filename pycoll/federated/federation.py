"""Federated training: the server's state between rounds, and the loop over rounds, simulated or deployed."""

from __future__ import annotations

import os
import time
import warnings
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ..base.arguments import check_whole
from ..base.logger import log
from ..base.migrations import lift_federation
from ..comm import Communicator, init
from ..comm.internal import disable_default_compression
from ..errors import InvalidArgument
from ..runtime.environment.settings import lossless_mode
from ..runtime.messages.agreement import agreement
from ..runtime.messages.requests import announce
from ..runtime.security.data_keys import Encrypt, Keys
from ..training.state.state_dicts import VERSION, Entries, stored
from .account import check_deployed, check_local, restore, spent_epsilon
from .clients import Clients
from .coordinator import Coordinator
from .deployed.deployment import Party, Server, deployment_of, path_of
from .deployed.frozen_file import FrozenFile
from .deployed.ledger_file import read_ledger
from .global_model import GlobalModel
from .host import Host
from .ledger import Ledger, counts_in
from .links import HostLink, Link, LocalLink, RemoteLink
from .method import Method
from .rounds import Cohort, Report, Round
from .schema import Schema
from .shared_model import HOW_TO_AVERAGE, SharedModel
from .state_file import read_state, write_state
from .steering import Config, Steering

if TYPE_CHECKING:
    from .deployed.client import Client
    from .deployed.journal import Journal


class Federation:
    """A server and its clients: simulated over the ranks of `comm`, or deployed.

    ::

        clients = federated.TorchClients(model, cross_entropy, data)
        federation = federated.Federation(clients, federated.Method(sample=federated.Uniform(20)), comm=comm)
        reports = federation.run(rounds=50, on_round=lambda report: print(report.round, report.norm))

    All ranks construct it with the same `method` and number of clients; `clients` gives the server the initial
    parameters. Client c is hosted by rank c % (size - 1) of those that are not the server; a single rank is both server
    and host. Server arithmetic is float64 and in the order of the clients' numbers: the result does not depend on the
    number of ranks.

    Raises MismatchError if ranks disagree. The death of a rank ends run() with PeerFailed, as everywhere in pycoll;
    resume from a `state_dict`, or from a file of `save`.

    deployment: a Server or a Party, which gives this process that role, without a communicator; by default the one that
        `pycoll federate` has set. On a Server, the attribute `parties` then lists the clients' names, by client number.

    frozen: how to treat the frozen weights in the flat array of TorchClients. With "shared", the federation keeps a
        copy, sends it once to the processes whose frozen weights differ, and saves it. With "local", each process's
        model keeps its own. With "average", they are exchanged and updated like all weights. The default is "shared",
        or "local" for clients with `optimizer` or without `loss`. Only with "average" may they be trained or unfrozen
        later.

    With "shared" or "local", noise, codecs and aggregation leave frozen weights unchanged. The arrays that a custom
    Aggregate or server optimizer gets include them, except with "local". Shared frozen weights that the program writes
    to `parameters` between runs are sent once. If the program trains them in the model, or changes them on only some
    clients, the next round restores them. After any other change, such as loading a base model late, the federation
    warns and adopts the new values.

    What is exchanged is settled at construction and when a checkpoint is loaded, so load one with other frozen weights
    between runs. Frozen weights travel in every round if they did in that checkpoint, or if the ranks freeze different
    weights or differ in local ones. A warning gives the reason. To stop this traffic, assign the result everywhere and
    construct a new Federation, whose privacy ledger starts empty.
    """

    def __init__(
        self,
        clients: Clients,
        method: Method | None = None,
        comm: Communicator | None = None,
        *,
        server: int = 0,
        deployment: Server | Party | None = None,
        frozen: str | None = None,
    ) -> None:
        self.method = method or Method()
        self._deployment = deployment = deployment_of(deployment, 1 if comm is None else comm.size)
        self._comm: Any = comm
        self._validated_method: Method | None = None
        self.parties = list(deployment.parties) if isinstance(deployment, Server) else []
        if deployment:
            if self.method.privacy and not deployment.state:
                raise InvalidArgument(
                    f"{type(deployment).__name__}: the method has privacy, and a restart would reset epsilon; wanted "
                    "--state FILE, or state=, to keep the privacy ledger"
                )
            lossless_mode()  # A wrong value would otherwise end each connection without a message.
            self._rank, self._size, self._server, self.is_server = 0, 1, 0, bool(self.parties)
            initial = self._prepare(clients, len(self.parties) or 1, frozen)
        else:
            self._comm = comm = init() if comm is None else comm
            disable_default_compression(comm)  # The length of an update would reveal something about its data.
            with agreement(comm, "Federation") as facts:
                check_whole("Federation", "server", server, 0, comm.size - 1)
                self._rank, self._size, self._server = comm.rank, comm.size, server
                self.is_server = self._rank == server
                count = check_whole("Federation", "the number of clients", len(clients), 1)
                initial = self._prepare(clients, count, frozen)
                layout = f"{initial.dtype}[{max({initial.size, *self._model.lengths()})}] of {count} clients"
                facts.update(self.method.facts(), parameters=layout, metrics=self._schema.metrics, server=server)
                facts.update(frozen=frozen)
            self._has_summaries = comm.size == 1 or len(set(comm.allgather_object(self._schema.summaries))) == 1
            self._model.compare(comm, server)
        self.round = 0  # the next one
        self._target_round = 0  # the round up to which the program has called run(); a deployed process may be further
        self._ledger = Ledger()
        self._host = Host(clients, self._schema)
        self._global = GlobalModel(self._schema, self._model.completed(initial), is_server=self.is_server)
        self._frozen_file: FrozenFile | None = None
        self._journal: Journal | None = None
        self._client: Client | None = None
        if isinstance(deployment, Server):
            from .deployed.journal import Journal  # These import cryptography.

            self._journal = Journal(deployment, self._schema)
            self._ledger = self._journal.ledger
            if path := path_of(deployment.state):
                self._frozen_file = FrozenFile(path, Keys("Server", deployment.encrypt), self._model, "Server")
        elif deployment:
            from .deployed.client import Client

            self._client = Client(deployment, self._schema, self._host, len(clients))
            self._ledger = self._client.ledger
        self._coordinator = Coordinator(self._schema, self._global, Cohort(self._clients, self.parties), self._ledger)
        self._is_remote = bool(deployment) or self._size > 1  # whether clients train in other processes
        self._steering = Steering(clients, is_remote=self._is_remote)
        self._config: Config | Callable[[int], Config] | None = None  # of the present run
        self._run_count, self._is_stopping = 0, False
        # the last round, if its clients evaluated a rounded model
        self._quantized_evaluation_round: Round | None = None
        self._model.note_weights()

    @property
    def parameters(self) -> np.ndarray:
        """The last round's result, in the form of the clients' parameters(). After run(), all ranks have it.

        If the program on the server assigns or writes to this array, the next round starts from the new values, and the
        server's optimizer keeps its momentum. Shared frozen weights in the array do not follow changes to the model, so
        ``clients.assign(federation.parameters)`` undoes local fine-tuning.
        """
        return self._global.shown()

    @parameters.setter
    def parameters(self, parameters: np.ndarray) -> None:
        self._global.assign(parameters)

    def _check_method(self) -> None:
        """Validates the method if it has changed, since a program may give the server another one between rounds."""
        if self.method is self._validated_method:
            return
        if self.is_server:
            check_local(self.method, self._schema.method.privacy, has_central_test=self._has_central_test)
        if self._deployment:
            check_deployed(self.method, self._schema.method.privacy)
        self._validated_method = self.method

    def _prepare(self, clients: Clients, count: int, frozen: str | None) -> np.ndarray:
        """Sets up the shared model and the schema, and returns the initial parameters."""
        self._model = SharedModel(clients, self.method, frozen)
        if self._model.layout and isinstance(self._deployment, Party):
            self._model.layout.buffers.is_shared = False
        initial = self._model.initial()
        self._schema, self._clients = Schema.of(clients, self.method, initial, self._model), count
        if self.method.secure:
            self.method.secure.check(self.method.sample.most(count))
        self._has_central_test = getattr(clients, "_has_central_test", False)
        self._check_method()
        return initial

    def run(
        self,
        rounds: int,
        on_round: Callable[[Report], Any] | None = None,
        *,
        config: Config | Callable[[int], Config] | None = None,
    ) -> list[Report]:
        """Trains for `rounds` more rounds. Collective. Returns the reports on the server; other ranks get none.

        on_round: called by the server after each round, when `parameters` holds that round's result. An exception in
            it, or in a client's training, ends the run on all ranks. If it sets the clients' lr, epochs, batch or
            proximal, the value is sent as if it were in `config`. Setting another attribute of the clients raises
            InvalidArgument if they train in other processes. With a downlink codec, reports have the metrics of the
            quantized model, except that a run's last report has those of the exact model.
        config: plain values that the server sends with each round, or a function of the round's number that returns
            them. "lr", "epochs", "batch" and "proximal" set these attributes of the built-in clients. Other keys are
            passed to the clients' configure().

        A deployed server that is started again counts the rounds in its state as done, and a party answers until the
        server's run ends. An exception ends only the process that it is raised in.
        """
        self._target_round += check_whole("Federation.run", "rounds", rounds, 0)
        self._config, self._run_count, self._is_stopping = config, self._run_count + bool(rounds), False
        if self._journal and rounds:
            self._resume(self._journal)
        if (edited := self._global.take_writes()) is not None:
            self._model.replace_frozen(edited, "Federation.parameters")
        self._model.begin_run(self._comm, self._server)
        self._global.follow_layout()
        try:
            return self._run(rounds, on_round)
        finally:
            self._model.note_weights()

    def stop(self) -> None:
        """Ends run() after the present round, with that round's result. Call it on the server, as in `on_round`."""
        if not self.is_server:
            name = "a party" if self._client else f"rank {self._rank}"
            raise InvalidArgument(f"Federation.stop: {name} is not the server, wanted a call there, as in on_round")
        self._is_stopping = True

    def _run(self, rounds: int, on_round: Callable[[Report], Any] | None) -> list[Report]:
        if self._journal:
            if not rounds:
                return []
            self._model.check_loaded(self._global.rounded, is_first=not self.round)
            return self._serve_parties(self._journal, on_round)
        if self._client:
            if self.round < self._target_round:
                self.round, parameters = self._client.take_part(self.round)
                self._global.receive(parameters)
                self._target_round = min(self._target_round, self.round)  # The server may have stopped early.
            return []
        try:
            self._agree_on_round()
            if self.is_server:
                if rounds:
                    self._model.check_loaded(self._global.rounded, is_first=not self.round)
                return self._serve_ranks(rounds, on_round)
            self.round, parameters = self._host.serve(HostLink(self._comm, self._server))
            self._global.receive(parameters.copy())
            return []
        except BaseException as error:
            if self._size > 1:
                announce(self._comm, error)
            raise

    def epsilon(self, delta: float) -> float:
        """Returns the privacy budget spent so far, as the epsilon of (epsilon, delta). It never decreases.

        Each round counts with the noise and sampling rate that it ran with, so epsilon is infinite after a round
        without privacy. On the server, the result holds for every client. On a party, it covers the updates that the
        party has sent. Other ranks raise InvalidArgument.
        """
        if not (self.is_server or self._client):
            raise InvalidArgument(
                f"epsilon: rank {self._rank} does no privacy accounting, wanted a call on the server, rank "
                f"{self._server}"
            )
        if self._journal and (state := self._journal.pending()):
            restore(self._ledger, Entries("epsilon", state), self._coordinator.mechanism(self.method))
        return spent_epsilon(self._ledger, self.method.privacy, delta)

    def stats(self) -> dict[str, int]:
        """Returns this rank's communicator statistics (see ``comm.stats``), or {} in a deployment.

        Each round's Report has more detail.
        """
        return {} if self._deployment else self._comm.stats()

    def full_state_dict(self) -> dict[str, Any] | None:
        """Returns state_dict() on the server, which holds the full state; None on the other ranks."""
        return self.state_dict() if self.is_server else None

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state between rounds, for load_state_dict().

        The server's includes the optimizer and the privacy ledger. A rank that hosts clients adds their error-feedback
        residuals.
        """
        return self._state(stored)

    def _state(
        self, convert: Callable[[np.ndarray], np.ndarray] = np.asarray, *, is_long: bool = True
    ) -> dict[str, Any]:
        state = {
            "version": VERSION,
            "round": self.round,
            "asked": {int(client): rounds for client, rounds in self._coordinator.asked.items()},
            "host": self._placement,
            **self._global.state(self._host.residuals, convert, is_long=is_long),
        }
        if self.is_server:
            state |= {"ledger": self._ledger.state_dict(), "wide": self._coordinator.cohort.is_wide}
        elif self._client:
            state["party_ledger"] = self._ledger.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes from a state_dict(). Call it on the server; other ranks get what they need in the first round.

        With error feedback, each rank must load its own state dict, or it warns (RuntimeWarning) that its clients'
        residuals are lost. The saved privacy ledger is merged with this federation's, so an older checkpoint gives no
        budget back.
        The model must have each saved tensor under the same name. Its other parameters must have the values that they
        had at the time of saving, but may have been unfrozen since.
        Raises InvalidArgument, and changes nothing, for a state dict that is damaged, newer, or of another model.
        """
        state = self._model.lifted(lift_federation(Entries("Federation", state, self._rank).versioned().state))
        saved = Entries("Federation", state, self._rank)
        entry, parameters, moments = self._global.read(saved)
        round, asked, count = saved.whole("round"), saved.part("asked"), parameters.size
        rounds = Counter({client: asked.whole(client) for client in asked.state})
        residuals = {}
        if is_same_placement := saved.wholes("host", 1 << 31) == self._placement:
            saved_residuals = saved.part("residuals")
            residuals = {
                client: saved_residuals.array(client, count).astype(np.float32) for client in saved_residuals.state
            }
        if round and not is_same_placement:
            self._warn_of_residuals(round)
        if self.is_server:
            is_wide = saved.flag("wide")
            restore(self._ledger, saved, self._coordinator.mechanism(self.method))
            self._coordinator.cohort.is_wide = is_wide
        elif "party_ledger" in state:
            self._ledger.merge(counts_in(saved.part("party_ledger")))
        self.round, self._target_round, self._coordinator.asked = round, round, rounds
        self._global.load(entry, parameters, moments)
        self._host.residuals = {client: self._model.padded(each, entry.sizes) for client, each in residuals.items()}

    def save(self, path: str | os.PathLike[str], *, encrypt: Encrypt = None) -> None:
        """Writes this rank's state_dict() to a file, which is replaced as a whole or not at all. Not collective.

        encrypt: a key file, 32 bytes, or a list of these of which the first writes; see docs/reference/security.md.
        Raises Error if the file cannot be written, and InvalidArgument if it exists and has a key that is not given.
        """
        write_state(Path(path), self._state(), Keys("Federation.save", encrypt), self._rank)

    def load(self, path: str | os.PathLike[str], *, encrypt: Encrypt = None) -> int:
        """Resumes from a file of save(), as load_state_dict() does, and returns the next round. Not collective.

        Raises InvalidArgument, and changes nothing, if the file is missing or damaged, is encrypted with another key,
        or is unencrypted although a key is given; and on the server, if another rank saved it as a host of clients.
        """
        state = read_state(Path(path), keys := Keys("Federation.load", encrypt), self._rank)
        if "server" in state:
            state = FrozenFile(Path(path), keys, self._model, "Federation.load").complete(state)
        placement = Entries("Federation.load", state, self._rank).versioned().wholes("host", 1 << 31)
        # A host has neither the optimizer's state nor the ledger.
        if self.is_server and placement[:1] != placement[2:]:
            raise InvalidArgument(
                f"Federation.load: {path} is a host's state, wanted the server's on rank {self._server}"
            )
        write_ahead_counts = (
            read_ledger(Path(path), "Federation.load") if self.is_server and "server" in state else Counter()
        )
        self.load_state_dict(state)
        self._ledger.merge(write_ahead_counts)
        return self.round

    @property
    def _placement(self) -> list[int]:
        """This rank, the world size and the server's rank, which decide which clients this rank hosts."""
        return [self._rank, self._size, int(self._server)]

    def _agree_on_round(self) -> None:
        """Adopts the server's round number, collectively, if the method has error feedback.

        A rank that was at another round has not loaded the right residuals, so it warns and drops the ones that it has.
        """
        if self.method.codec and self.method.feedback:
            round = int(self._comm.broadcast(np.array([self.round]), self._server)[0])
            if round != self.round:
                self._warn_of_residuals(round)
                self.round, self._host.residuals = round, {}

    def _warn_of_residuals(self, round: int) -> None:
        hosts_clients = not self._deployment and (not self.is_server or self._size == 1)
        if self.method.codec and self.method.feedback and hosts_clients:
            warnings.warn(
                f"Federation: rank {self._rank} resumes in round {round} without its clients' error-feedback "
                "residuals; to keep them, load each rank's own state_dict() at the same world size",
                RuntimeWarning,
                stacklevel=3,
            )

    # ---- The server

    def _serve_ranks(self, rounds: int, on_round: Callable[[Report], Any] | None) -> list[Report]:
        hosts = [rank for rank in range(self._size) if rank != self._server]
        link: Link = LocalLink(self._host.answer)
        if hosts:
            link = RemoteLink(self._comm, hosts, has_summaries=self._has_summaries)
        reports = []
        for rounds_left in reversed(range(rounds)):
            self._model.check_frozen()
            reports.append(report := self._run_round(link, is_last=not rounds_left))
            if report.void:
                causes = [report.void, *(report.missing[client] for client in report.refused[:3])]
                log.warning("federation: round %d is void: %s", report.round, "; ".join(causes))
            if on_round is not None:
                self._call_on_round(on_round, report)
            if self._is_stopping:
                self._evaluate_exactly()
                break
        link.stop(self.round, self._global.rounded)
        return reports

    def _call_on_round(self, on_round: Callable[[Report], Any], report: Report) -> None:
        """Calls on_round, and adopts what it has changed in the parameters or the clients' settings.

        Raises InvalidArgument for a change that cannot reach the clients.
        """
        model = self._model
        model.note_weights()
        agreed = model.facts(), model.updated()
        with self._steering.around_callback():
            on_round(report)
        model.check_loaded(self._global.written())
        edited = self._global.take_writes()
        if not self._is_remote:  # It may have changed the very model that the clients train.
            model.reconcile()
        elif agreed != (model.facts(), model.updated()):
            raise InvalidArgument(
                "Federation.run: on_round has loaded a state with other frozen weights, or in which they travel, "
                f"wanted it loaded between runs; {HOW_TO_AVERAGE}"
            )
        if edited is not None and model.kept and model.kept.differ_from(edited):
            raise InvalidArgument(
                "Federation.run: on_round has changed frozen weights in Federation.parameters, wanted them constant "
                f"during a run; {HOW_TO_AVERAGE}"
            )

    def _resume(self, journal: Journal) -> None:
        goal, file = self._target_round, self._frozen_file
        self._target_round = journal.resume(
            lambda state: self.load_state_dict(file.complete(state) if file else state), self._run_count, goal
        )

    def _serve_parties(self, journal: Journal, on_round: Callable[[Report], Any] | None) -> list[Report]:
        goal, reports, on_round = self._target_round, [], on_round and partial(self._call_on_round, on_round)
        if self.round > goal:
            return []
        with journal.gateway() as gateway:
            reports += journal.announce(on_round)
            while self.round < goal and not self._is_stopping:
                self._model.check_frozen()
                gateway.await_parties()
                report = self._run_round(gateway, gateway.await_missing, is_last=self.round + 1 == goal)
                if self._frozen_file:
                    self._frozen_file.write(self._global.rounded)
                journal.commit(self._state(is_long=False), report, gateway)
                reports += journal.announce(on_round)
            if self.round < goal:
                self._evaluate_exactly()
                journal.note_stop(self._state(is_long=False), self._run_count, goal)
                self._target_round = self.round
            gateway.stop(self.round, self._global.rounded)
        return reports

    def _evaluate_exactly(self) -> None:
        """Evaluates the unquantized model after stop(), so that the last report is of the model that run() returns."""
        if round := self._quantized_evaluation_round:
            self._quantized_evaluation_round = None
            round.evaluate(self._global.rounded, is_last=True)

    def _run_round(self, link: Link, await_missing: Callable[[], list[int]] = list, *, is_last: bool) -> Report:
        begin, sent, received = time.monotonic(), link.sent, link.received
        self._check_method()
        config = self._steering.message(self._config, self.round)
        round = self._coordinator.train(self.method, self.round, link, await_missing, config)
        report = round.report
        if self.method.count_labels and self.round == 0:
            round.count_labels()
        self.round += 1
        self._quantized_evaluation_round = None
        if self.method.evaluate_every and self.round % self.method.evaluate_every == 0:
            if self._has_central_test:
                report.metrics = self._host.evaluate_centrally(self._global.rounded)
            else:
                round.evaluate(self._global.rounded, is_last=(is_last := is_last or self._is_stopping))
                self._quantized_evaluation_round = round if self.method.downlink and not is_last else None
        report.sent, report.received = link.sent - sent, link.received - received
        report.seconds = time.monotonic() - begin
        return report
