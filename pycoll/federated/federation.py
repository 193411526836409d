"""Federated training over ranks: one of them is the server, the others host the clients."""

from __future__ import annotations

import copy
import os
import secrets
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from .. import codec as codecs
from ..arguments import check_whole
from ..comm import Communicator, init
from ..deprecated import comm_was_first
from ..errors import Error, InvalidArgument
from ..messages.agreement import agreement
from ..messages.requests import announce
from ..messages.state_dicts import VERSION, Entries, stored
from ..security.data_keys import Encrypt, Keys
from .aggregate import TooFewUpdates
from .clients import Clients
from .host import Host
from .links import LOOK, HostLink, Link, LocalLink, RemoteLink
from .method import Method
from .privacy import Central
from .protocol import NOTHING, REFUSED, Kind, Reply, Request
from .state_file import read_state, write_state


@dataclass
class Report:
    """The server's summary of a round."""

    round: int
    asked: list[int]  # the clients that were sampled
    reported: list[int] = field(default_factory=list)  # those whose updates count
    refused: list[int] = field(default_factory=list)  # those whose updates were not finite, and do not count
    late: int = 0  # answers to earlier requests that came meanwhile, and were not used
    void: str | None = None  # why the round changed nothing
    norm: float = 0.0  # of the aggregated update
    sent: int = 0  # bytes
    received: int = 0
    seconds: float = 0.0


class Federation:
    """A server and its clients over the ranks of `comm`.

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
    """

    @comm_was_first
    def __init__(
        self, clients: Clients, method: Method | None = None, comm: Communicator | None = None, *, server: int = 0
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, "Federation") as facts:
            check_whole("Federation", "server", server, 0, comm.size - 1)
            check_whole("Federation", "the number of clients", len(clients), 1)
            self.method = method or Method()
            self.parameters = clients.parameters()  # flat; after run(), on all ranks, those of the last round
            layout = f"{self.parameters.dtype}{list(self.parameters.shape)}"
            if self.parameters.ndim != 1 or self.parameters.dtype not in (np.float32, np.float64):
                raise InvalidArgument(f"Federation: parameters are {layout}, wanted a flat array of float32 or float64")
            if self.method.secure:
                self.method.secure.check(self.method.sample.most(len(clients)))
            facts.update(self.method.facts(), parameters=f"{layout} of {len(clients)} clients", server=server)
        self.round = 0  # the next one
        self.is_server = comm.rank == server
        self._comm, self._server, self._clients = comm, server, len(clients)
        self._asked: Counter[int] = Counter()  # rounds by client
        self._seed = self._choice_seed()
        self._host = Host(clients, self.method, self.parameters.dtype)
        self._optimizer = copy.deepcopy(self.method.optimizer)  # its state is this federation's
        self._exact = self.parameters.astype(np.float64)

    def run(self, rounds: int, on_round: Callable[[Report], Any] | None = None) -> list[Report]:
        """Trains for `rounds` more rounds. Collective. Returns the reports on the server; other ranks get none.

        on_round: called by the server after each round, when `parameters` holds that round's result. An exception in
        it, or in a client's training, ends the run on all ranks.
        """
        check_whole("Federation.run", "rounds", rounds, 0)
        try:
            self._agree_on_round()
            if self.is_server:
                return self._serve(rounds, on_round)
            self.parameters = self._host.serve(HostLink(self._comm, self._server)).copy()
            self._exact = self.parameters.astype(np.float64)
            self.round += rounds
            return []
        except BaseException as error:
            if self._comm.size > 1:
                announce(self._comm, error)
            raise

    def epsilon(self, delta: float) -> float:
        """Returns the privacy budget spent so far, as the epsilon of (epsilon, delta). Call it on the server.

        With Central it applies to every client; with Local, to the client that was selected most often.
        """
        privacy = self.method.privacy
        if privacy is None:
            raise InvalidArgument("epsilon: the method has no privacy")
        if not self.is_server:
            raise InvalidArgument(
                f"epsilon: rank {self._comm.rank} keeps no account, wanted a call on the server, rank {self._server}"
            )
        rounds = self.round if isinstance(privacy, Central) else max(self._asked.values(), default=0)
        return privacy.epsilon(delta, self.method.sample.rate(self._clients), rounds)

    def stats(self) -> dict[str, int]:
        """This rank's communicator statistics (see ``comm.stats``). A round's Report has more detail."""
        return self._comm.stats()

    def full_state_dict(self) -> dict[str, Any] | None:
        """Returns state_dict() on the server, which holds the full state; None on the other ranks."""
        return self.state_dict() if self.is_server else None

    def state_dict(self) -> dict[str, Any]:
        """This rank's state between rounds: the server's, and the residuals of the clients that the rank hosts."""
        return {
            "version": VERSION,
            "round": self.round,
            "parameters": stored(self._exact),
            "optimizer": {name: stored(array) for name, array in self._optimizer.state.items()},
            "asked": {int(client): rounds for client, rounds in self._asked.items()},
            "host": self._place,
            "residuals": {int(client): stored(array) for client, array in self._host.residuals.items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes from a state_dict(). Call it on the server; other ranks get what they need in the first round. With
        error feedback each rank loads its own, or warns (RuntimeWarning) that its clients' residuals are lost.

        Raises InvalidArgument, and changes nothing, for a state that is damaged, newer, or of another model.
        """
        saved, count = Entries("Federation", state, self._comm.rank).versioned(), self._exact.size
        parameters = saved.array("parameters").astype(np.float64)
        if parameters.size != count:
            raise InvalidArgument(f"Federation: the state has parameters [{parameters.size}], the clients [{count}]")
        round, moments, asked = saved.whole("round"), saved.part("optimizer"), saved.part("asked")
        optimizer = {name: moments.array(name, count) for name in moments.state}
        rounds = Counter({client: asked.whole(client) for client in asked.state})
        residuals = {}
        if own := "host" in state and saved.wholes("host", 1 << 31) == self._place:
            kept = saved.part("residuals")
            residuals = {client: kept.array(client, count).astype(np.float32) for client in kept.state}
        if round and not own:
            self._warn_of_residuals(round)
        self.round, self._exact, self._asked = round, parameters, rounds
        self.parameters = self._exact.astype(self.parameters.dtype)
        self._optimizer.state, self._host.residuals = optimizer, residuals

    def save(self, path: str | os.PathLike[str], *, encrypt: Encrypt = None) -> None:
        """Writes this rank's state_dict() to a file, which is replaced as a whole or not at all. Not collective.

        encrypt: a key file, 32 bytes, or a list of these of which the first writes; see docs/encrypted-files.md.
        Raises Error if the file cannot be written, and InvalidArgument if it exists and has a key that is not given.
        """
        write_state(Path(path), self.state_dict(), Keys("Federation.save", encrypt), self._comm.rank)

    def load(self, path: str | os.PathLike[str], *, encrypt: Encrypt = None) -> int:
        """Resumes from a file of save(), as load_state_dict() does, and returns the next round. Not collective.

        Raises InvalidArgument, and changes nothing, if the file is missing or damaged, has another key, is plain
        although a key is given, or is a host's while this rank is the server.
        """
        state = read_state(Path(path), Keys("Federation.load", encrypt), self._comm.rank)
        place = Entries("Federation.load", state, self._comm.rank).versioned().wholes("host", 1 << 31)
        if self.is_server and place[:1] != place[2:]:  # A host has neither the optimizer's state nor the accounts.
            raise InvalidArgument(
                f"Federation.load: {path} is a host's state, wanted the server's on rank {self._server}"
            )
        self.load_state_dict(state)
        return self.round

    @property
    def _place(self) -> list[int]:
        """What decides which clients this rank hosts."""
        return [self._comm.rank, self._comm.size, int(self._server)]

    def _agree_on_round(self) -> None:
        """A host at another round than the server has not loaded its residuals. Collective."""
        if self.method.codec and self.method.feedback:
            round = int(self._comm.broadcast(np.array([self.round]), self._server)[0])
            if round != self.round:
                self._warn_of_residuals(round)
                self.round, self._host.residuals = round, {}

    def _warn_of_residuals(self, round: int) -> None:
        if self.method.codec and self.method.feedback and (not self.is_server or self._comm.size == 1):
            warnings.warn(
                f"Federation: rank {self._comm.rank} goes on in round {round} without its clients' residuals, so what "
                "error feedback had not sent is lost; each rank's own state_dict(), on as many ranks, keeps them",
                RuntimeWarning,
                stacklevel=3,
            )

    # ---- The server

    def _serve(self, rounds: int, on_round: Callable[[Report], Any] | None) -> list[Report]:
        hosts = [rank for rank in range(self._comm.size) if rank != self._server]
        link: Link = RemoteLink(self._comm, hosts) if hosts else LocalLink(self._host.answer)
        reports = []
        for _ in range(rounds):
            reports.append(self._one_round(link))
            if on_round is not None:
                on_round(reports[-1])
        link.stop(self.parameters)
        return reports

    def _choice_seed(self) -> int:
        if self.method.seed is not None:
            return self.method.seed
        # Accounts of privacy suppose that nobody knows who was asked.
        return secrets.randbits(128) if self.method.privacy and self.is_server else 0

    def _one_round(self, link: Link) -> Report:
        begin, sent, received = time.monotonic(), link.sent, link.received
        chosen = self.method.sample.draw(np.random.default_rng([self._seed, self.round]), self._clients)
        report = Report(self.round, chosen)
        self._asked.update(chosen)
        update = self._update(link, report)
        report.refused.sort()
        if update is not None:
            report.norm = float(np.linalg.norm(update))
            self._exact = self._optimizer.step(self._exact, update)
            self.parameters = self._exact.astype(self.parameters.dtype)
        self.round += 1
        report.sent, report.received = link.sent - sent, link.received - received
        report.seconds = time.monotonic() - begin
        return report

    def _update(self, link: Link, report: Report) -> np.ndarray | None:
        """The aggregated update, float64[count]; None if the round is void."""
        mean, weight = self._secure(link, report) if self.method.secure else self._plain(link, report)
        central = self.method.privacy if isinstance(self.method.privacy, Central) else None
        if central is not None and report.void is None:
            # A fixed divisor: the number of those who reported is not part of what the noise hides.
            expected = self.method.sample.rate(self._clients) * self._clients
            return central.noisy(mean * weight, report.round) / expected
        if not report.reported and report.void is None:
            refused = f", {len(report.refused)} had updates that are not finite" if report.refused else ""
            report.void = f"none of {len(report.asked)} clients reported{refused}"
        if not weight and report.void is None and not np.isfinite(mean).all():
            clients, rule = len(report.reported), type(self.method.aggregate).__name__
            report.void = f"all {clients} clients that reported have 0 samples, and {rule} weighs updates by samples"
        if report.void is None and not np.isfinite(mean).all():
            report.void = f"the aggregated update of {len(report.reported)} clients is not finite"
        return None if report.void else mean

    def _plain(self, link: Link, report: Report) -> tuple[np.ndarray, float]:
        asked, updates, samples = dict.fromkeys(report.asked, NOTHING), {}, {}
        for reply in self._ask(link, report, Kind.TRAIN, asked, self.parameters):
            update = self._decoded(reply)
            if np.isfinite(update).all():
                updates[reply.client], samples[reply.client] = update, reply.samples
            else:  # what a codec makes of a large one
                report.refused.append(reply.client)
        report.reported = sorted(updates)
        weights = np.array([samples[client] for client in report.reported], np.float64)
        if not updates:
            return np.zeros(self.parameters.size), 0.0
        try:
            # A rule that weighs by samples divides 0 by 0 if nobody has any; _update() says so.
            with np.errstate(all=None if weights.any() else "ignore"):
                mean = self.method.aggregate(np.stack([updates[client] for client in report.reported]), weights)
        except (ZeroDivisionError, FloatingPointError):
            if weights.any():
                raise
            return np.full(self.parameters.size, np.nan), 0.0
        except TooFewUpdates as error:
            report.void = str(error)
            return np.zeros(self.parameters.size), 0.0
        return mean, weights.sum()

    def _secure(self, link: Link, report: Report) -> tuple[np.ndarray, float]:
        from .secure.round import TooFewShares, secure_sum

        assert self.method.secure is not None
        ask = partial(self._ask, link, report)
        try:
            total, weight, report.reported = secure_sum(
                ask, report.round, report.asked, self.method.secure, self.parameters
            )
        except TooFewShares as error:
            report.void = str(error)
            return np.zeros(self.parameters.size), 0.0
        return total / weight if weight else np.full_like(total, np.nan), weight

    def _decoded(self, reply: Reply) -> np.ndarray:
        update = codecs.decode(reply.body) if self.method.codec else reply.body.view(self.parameters.dtype)
        if update.size != self.parameters.size:
            raise Error(f"federated: client {reply.client} sent {update.size} elements, wanted {self.parameters.size}")
        return update

    def _ask(
        self, link: Link, report: Report, kind: Kind, clients: dict[int, np.ndarray], common: np.ndarray
    ) -> Iterator[Reply]:
        """The replies of those who answer before the deadline, as they come."""
        common = common.view(np.uint8)
        until = None if self.method.deadline is None else time.monotonic() + self.method.deadline
        request = Request(kind, report.round, clients, common)
        waiting = link.post(request)
        while clients and not waiting:  # all hosts are behind: the first that takes what it was sent gets this
            now = time.monotonic()
            if until is not None and now > until:
                return
            report.late += link.next(now + LOOK) is not None
            waiting = link.post(request)
        while waiting:
            reply = link.next(until)
            if reply is None:
                return
            if reply.kind != kind or reply.round != report.round:
                report.late += 1
                continue
            waiting.discard(reply.client)
            if reply.samples == REFUSED:
                report.refused.append(reply.client)
            elif reply.samples >= 0:
                yield reply
