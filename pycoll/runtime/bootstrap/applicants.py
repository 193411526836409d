"""Decides which processes that connect to rank 0 belong to its job, and not to another job with the same address.

If the launcher has set a job id, the ids are compared. Otherwise a process is *sure* to belong if it runs the same
command as rank 0, and else *unsure*. Unsure processes are accepted only if no sign of a second job appears within a few
seconds, if their command lines are numbered by rank in a way that two jobs cannot explain, or if they were launched
together. See docs/reference/launching.md.
"""

import hashlib
import json
import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from ...base.logger import log
from ...errors import TransportError
from ..control.connection import Connection
from ..control.requests import REQUESTS
from ..environment.job import Job
from . import command_line, process_tree

SECOND_JOB_WAIT = 3.0  # seconds to wait for a second job to appear, or to end
_ADVICE = "give each job its own port, or its own PYCOLL_JOB_ID"


class Identity(NamedTuple):
    """The facts by which a process identifies its job. All strings are hashes, and `job` is "" if the job has no id.

    as_first: guesses of rank 0's command line, made by replacing this process's rank with 0 in its own.
    has_rank_argument: the process gets its rank from its command line.
    """

    job: str
    command: str
    host: str
    folder: str
    as_first: Sequence[str] = ()
    has_rank_argument: bool = False
    pid_namespace: str = ""
    pid: int = 0

    @staticmethod
    def own(job: Job) -> Identity:
        command, folder = command_line.own(), ""
        with suppress(OSError):  # It has been removed.
            folder = os.getcwd()  # noqa: PTH109
        return Identity(
            _fingerprint(job.id),
            _fingerprint(command),
            _fingerprint(socket.gethostname()),
            _fingerprint(folder),
            [_fingerprint(each) for each in command_line.as_first(command, job.rank)],
            command_line.tells_rank(job.rank),
            _fingerprint(process_tree.pid_namespace()),
            os.getpid(),
        )

    def pack(self) -> bytes:
        """Serializes the identity within the size limit of the request "identify".

        Guesses in `as_first` that do not fit are dropped, so at worst rank 0 takes longer to accept this process.
        """
        room = REQUESTS["rendezvous"]["identify"].most_bytes - len(json.dumps(self._replace(as_first=())))
        fitting = room // len(f'"{_fingerprint("any")}", ')
        return json.dumps(self._replace(as_first=self.as_first[:fitting])).encode()

    def excludes(self, other: Identity) -> bool:
        return bool(self.job and other.job and self.job != other.job)

    def matches(self, other: Identity) -> bool:
        if self.job and other.job:
            return self.job == other.job
        return self.command == other.command and self._shares_folder(other)

    def is_first_of(self, other: Identity) -> bool:
        """Whether `other` has the command line of this process (rank 0), except for the rank number in it.

        On the same host, the two must also have the same working directory.
        """
        return self.command in other.as_first and self._shares_folder(other)

    def _shares_folder(self, other: Identity) -> bool:
        return self.host != other.host or self.folder == other.folder


def _fingerprint(fact: str) -> str:
    return fact and hashlib.sha256(os.fsencode(fact)).hexdigest()[:16]


class Applicants:
    """The processes that have connected to rank 0 in the first rendezvous round, which may belong to several jobs.

    second_job_wait: seconds to wait for signs of a second job.
    """

    def __init__(self, job: Job, own: Identity, second_job_wait: float) -> None:
        self._job, self._root_identity, self._second_job_wait = job, own, second_job_wait
        self.waiting: dict[Connection, Identity] = {}
        self._sure_ranks: dict[int, Connection] = {}  # This and the next are indexed by rank.
        self._unsure_ranks: dict[int, Connection] = {}
        self._other_roots: list[Identity] = []  # other processes that claim to be rank 0
        self._conflict = ""  # the first sign of a second job
        self._second_job_wait_start = 0.0  # the time of that sign, or else of the last unsure arrival

    @property
    def ranks(self) -> dict[int, Connection]:
        """The connections that count as this job's ranks so far, by rank."""
        return self._sure_ranks if self._conflict else self._sure_ranks | self._unsure_ranks

    def add(self, connection: Connection, identity: Identity) -> None:
        """Registers a process that has connected to rank 0.

        Raises TransportError if it surely belongs to this job, but has another world size, a rank outside the world, or
        the rank of another such process.
        """
        rank, sure = connection.rank, self._root_identity.matches(identity)
        self.waiting[connection], peers, conflict = identity, self._sure_ranks if sure else self._unsure_ranks, ""
        if rank == self._job.root:
            self._other_roots.append(identity)
            conflict = f"two processes claim rank {rank} at port {self._job.port}"
        elif connection.size != self._job.size or rank >= self._job.size:
            conflict = f"rank {rank} has world size {connection.size}, but rank 0 has {self._job.size}"
            if sure:
                raise TransportError(f"init: {conflict}")
        else:
            if rank in self._sure_ranks or rank in self._unsure_ranks:
                conflict = f"two processes claim rank {rank}"
            if sure and rank in peers:
                raise TransportError(f"init: {conflict}: {self._conflict_advice()}")
            peers[rank] = connection
        if not self._conflict and (conflict or not sure):
            self._conflict, self._second_job_wait_start = conflict, time.monotonic()

    def remove(self, connection: Connection) -> bool:
        """Forgets a connection that has ended. Returns True if it counted as a rank."""
        self.waiting.pop(connection, None)
        return self.counts(connection)

    def counts(self, connection: Connection) -> bool:
        """Whether the connection currently counts as one of this job's ranks."""
        return self.is_sure(connection) or (
            not self._conflict and self._unsure_ranks.get(connection.rank) is connection
        )

    def is_sure(self, connection: Connection) -> bool:
        return self._sure_ranks.get(connection.rank) is connection

    def are_complete(self) -> bool:
        """Whether all ranks of the job have arrived. Raises TransportError if two jobs cannot be told apart."""
        settled = time.monotonic() > self._second_job_wait_start + self._second_job_wait
        twin = any(self._root_identity.matches(rival) for rival in self._other_roots)
        if not twin and len(self._sure_ranks) == self._job.size - 1:
            return True
        if self._conflict and settled and (twin or not all(map(self._matches_a_root, self.waiting.values()))):
            raise TransportError(f"init: {self._conflict}: {self._conflict_advice()}")
        if self._conflict or len(self._sure_ranks) + len(self._unsure_ranks) < self._job.size - 1:
            return False
        if self._differ_only_by_rank() or self._have_one_launcher():
            return True
        if not settled:
            return False
        log.info(
            "init: rank %d has a different command line or working directory than rank 0, and is accepted because no "
            "other job has connected to port %d; set the same PYCOLL_JOB_ID on all ranks to identify the job",
            *(min(self._unsure_ranks), self._job.port),
        )
        return True

    def _differ_only_by_rank(self) -> bool:
        """Whether all processes that may belong to another job have rank 0's command line, except for their ranks.

        Two commands that end in 0 and 1 may also be two jobs with those seeds. So a third distinct command is required,
        unless the processes get their ranks from their command lines.
        """
        unsure = [self.waiting.get(connection) for connection in self._unsure_ranks.values()]
        numbered = [each for each in unsure if each and self._root_identity.is_first_of(each)]
        if len(numbered) < len(unsure):
            return False
        return len({each.command for each in numbered}) > 1 or all(each.has_rank_argument for each in numbered)

    def _have_one_launcher(self) -> bool:
        here = self._root_identity.host, self._root_identity.pid_namespace
        pids = {
            each.pid
            for each in (self._root_identity, *self.waiting.values())
            if (each.host, each.pid_namespace) == here
        }
        return len(pids) == self._job.size and process_tree.have_one_launcher(pids)

    def _matches_a_root(self, identity: Identity) -> bool:
        return any(identity.matches(first) for first in (self._root_identity, *self._other_roots))

    def _conflict_advice(self) -> str:
        return f"{self._job.launcher} must count processes, not nodes; if the address is in use by two jobs, {_ADVICE}"
