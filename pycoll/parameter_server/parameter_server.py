"""Parameters that servers hold and update, and workers read and send gradients for."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal

import torch

from ..codec import Codec
from ..codec.parse import named
from ..comm import init
from ..comm.continuation import Continuation
from ..errors import Error, InvalidArgument, PeerFailed, error_context
from ..logger import log
from ..messages.agreement import agreement
from ..messages.requests import announce
from ..optim.broadcast import broadcast_state_dict, broadcast_tensors, group_facts
from ..optim.buckets import Named
from ..optim.parameters import describe
from ..trace.journal import journal
from .arguments import check_rebuilds, check_saved, named_of
from .client import Client
from .ending import Ending
from .first_shards import first_shards
from .holders import Holders
from .optimizer_state import check_cut
from .server import Server
from .settings import Settings
from .staleness import Mode
from .survival import Survival
from .worker import Pending, Worker

if TYPE_CHECKING:
    from ..comm import Communicator


class ParameterServer(Ending):
    """Parameters sharded over servers; workers push gradients and pull parameters.

    ::

        with pycoll.ParameterServer(optimizer, model.named_parameters(), servers=[0], workers=[1, 2]) as ps:
            if ps.is_worker:
                for x, y in my_share_of_the_data:
                    loss(model(x), y).backward()
                    ps.push_pull({name: p.grad for name, p in model.named_parameters()})
                    model.zero_grad()
            else:
                ps.serve()

    A rank may be both: then its server runs in a thread beside its worker. :class:`PSOptimizer` does the pushing and
    pulling in an optimizer's step. Parameters are cut into pieces of rows, which consistent hashing deals out to the
    servers, balanced by bytes. Servers keep them in float32, and the optimizer's state with them; an optimizer whose
    update of an element depends on others of its tensor (LAMB, Muon) sees pieces instead of tensors.

    Construction is collective: it checks that ranks agree, then broadcasts parameters and the optimizer's state from
    rank 0. ``close()``, or leaving the ``with`` block, says that this worker has finished.

    Args:
        optimizer: any of torch.optim, over CPU parameters of float32, float16 or bfloat16, the same on every rank; each
            server builds one of its class for its pieces. It is not stepped itself. Of other classes, one whose
            constructor needs the parameters alone and keeps all else in their groups, and whose step() needs no
            closure.
        named_parameters: ``model.named_parameters()``.
        comm: the ranks, by default ``pycoll.init()``. Messages travel on a duplicate.
        servers, workers: ranks; by default all are both. Each rank is at least one of them.
        mode: "sync": an update is the mean of one push of every worker, and a pull has all updates that its worker had
            a part in. "async": each push is an update, and nobody waits. ``pycoll.parameter_server.bounded(s)``: each
            push is an update, but a worker that is more than `s` pushes ahead of the slowest waits.
        codec: how gradients are encoded, with error feedback kept by the worker. Vectors and parameters below 4 KiB
            stay float32.
        pull_codec: how parameters are encoded on the way back, as differences from what the worker has; each server
            then keeps what each worker has.
        piece_bytes: most bytes of a piece; by default a sixteenth of a server's even share, 4 KiB to 4 MiB.
        on_failure: "continue": when ranks are lost, the others go on. Each shard is on two servers then, if there are
            two: no push that has returned is lost, but by the loss of both at the same moment.
        on_members: called after every such change with the numbers in the job of those that are left, in a thread.

    Raises:
        InvalidArgument: an argument is wrong on some rank. MismatchError: ranks disagree. Both on every rank.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named],
        comm: Communicator | None = None,
        *,
        servers: Sequence[int] | None = None,
        workers: Sequence[int] | None = None,
        mode: str | Mode = "sync",
        codec: Codec | str | None = None,
        pull_codec: Codec | str | None = None,
        piece_bytes: int | None = None,
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
    ) -> None:
        parent = init() if comm is None else comm
        with agreement(parent, "ParameterServer") as facts:
            how = (servers, workers, mode, named(codec), named(pull_codec), piece_bytes, on_failure)
            self._settings = Settings.check(parent.size, *how)
            self._named = named_of(optimizer, named_parameters)
            check_rebuilds(optimizer)
            facts.update(self._settings.facts(), optimizer=type(optimizer).__name__)
            facts.update((f"parameter {i}", f"'{name}' {describe(p)}") for i, (name, p) in enumerate(self._named))
            facts.update(group_facts(optimizer, {id(parameter): name for name, parameter in self._named}))
        comm = parent.dup()
        comm.timeout = parent.timeout
        self._optimizer = optimizer  # not stepped: whose options count
        self._holders = Holders(comm, self._settings.servers, on_failure == "continue")
        self._rank = comm.rank
        parameters = [parameter for _, parameter in self._named]
        broadcast_tensors(comm, parameters, 0)
        broadcast_state_dict(comm, optimizer, 0)
        pieces = self._settings.cut(self._named)
        try:
            for piece in pieces:
                check_cut(optimizer.state.get(parameters[piece.parameter], {}), piece, parameters[piece.parameter])
        except InvalidArgument:
            comm.close()
            raise
        self._worker: Worker | None = None
        self._server: Server | None = None
        survival = None
        if on_failure == "continue":
            comm._expect_losses()
            survival = Survival(self._holders, Continuation(on_members), self._settings.workers, self._follow)
        if self.is_server:
            mine = first_shards(self._holders, self._settings, pieces, optimizer, parameters)
            self._server = Server(self._holders, mine, survival)
        if self.is_worker:
            client = Client(self._holders, self._server, survival)
            self._worker = Worker(client, self._named, pieces, self._settings.codec, self._settings.pull_codec)
            self._follow()
            if self._server is not None:
                self._server.start()
        self._closed = False
        journal().systems.add(self)
        atexit.register(self._end)

    @property
    def named_parameters(self) -> list[Named]:
        """The optimizer's parameters, each with the name that push and pull take."""
        return list(self._named)

    @property
    def is_server(self) -> bool:
        """True if this rank holds a shard."""
        return self._rank in self._settings.servers

    @property
    def is_worker(self) -> bool:
        """True if this rank pushes and pulls."""
        return self._rank in self._settings.workers

    def serve(self) -> None:
        """On a rank that is a server only: serves until all workers have closed.

        Raises Timeout if workers wait for another, or none calls, for longer than the communicator's timeout;
        MismatchError if in mode sync a worker left after fewer pushes than another made; PeerFailed.
        """
        if self._server is None or self.is_worker:
            raise InvalidArgument(f"serve: rank {self._rank} is a worker; its server, if any, runs in a thread")
        with error_context(f"serve: rank {self._rank}", (PeerFailed,)):  # others are the server's own, and say so
            self._server.run()

    def push(self, gradients: Mapping[str, torch.Tensor | None], wait: bool = True) -> Pending | None:
        """Sends gradients by name; a sparse one (COO, of rows, as of ``nn.Embedding(sparse=True)``) as rows.

        wait=False returns a Pending at once; the gradients must not be changed until it is done. Those that are missing
        or None count as zero beside other workers' gradients, and leave a parameter alone if nobody has one.
        """
        return _wait(self._working("push").start("push", gradients, None), wait)

    def pull(
        self,
        names: Iterable[str] | None = None,
        rows: Mapping[str, torch.Tensor] | None = None,
        wait: bool = True,
    ) -> Pending | None:
        """Overwrites this worker's parameters with the servers'.

        names: all, by default; of these, rows[name] (whole numbers, one dimension) limits it to some rows. wait=False
        returns a Pending at once; its wait() writes the parameters.
        """
        worker = self._working("pull")
        return _wait(worker.start("pull", None, worker.wanted(names, rows)), wait)

    def push_pull(
        self,
        gradients: Mapping[str, torch.Tensor | None],
        rows: Mapping[str, torch.Tensor] | None = None,
        wait: bool = True,
    ) -> Pending | None:
        """push, then pull, in one message each way."""
        worker = self._working("push_pull")
        return _wait(worker.start("push_pull", gradients, worker.wanted(None, rows)), wait)

    def optimizer_state(self) -> dict[torch.Tensor, dict[str, Any]]:
        """The servers' optimizer state of each parameter, as the optimizer over whole parameters would have it."""
        return self._working("optimizer_state").optimizer_state()

    def checkpoint(self) -> tuple[dict[torch.Tensor, dict[str, Any]], dict[str, Any]]:
        """optimizer_state(), and for restore() what else this worker and the servers have."""
        state, saved = self._working("checkpoint").state()
        return state, {"rank": self._rank, **saved}

    def restore(
        self,
        optimizer: torch.optim.Optimizer,
        state: Mapping[torch.Tensor, dict[str, Any]],
        saved: dict[str, Any] | None = None,
    ) -> None:
        """Brings servers and workers to the parameters' values, the state of each and the groups' options.

        All workers call it, between two updates; the lowest rank's hold. saved: from checkpoint(), or None; the
        residuals in it are taken by the rank that saved them, and by no other.
        """
        saved = check_saved(saved, self._rank)
        self._working("restore").load(optimizer, state, saved)

    def stats(self) -> dict[str, Any]:
        """What this rank has seen: all that ``comm.stats`` has, and more.

        On workers ``sent_bytes`` and ``received_bytes``, to and from other ranks. On servers ``"server"``: the same,
        and ``shard_bytes``; ``staleness``, how often a worker that pulled was so many pushes ahead of the slowest;
        ``lag``, how often a gradient was computed from parameters that lacked so many of the shard's updates;
        ``queue``, how often a request met so many waiting ones; and ``queue_length``, how many wait now.
        """
        stats: dict[str, Any] = {**self._holders.comm.stats(), **(self._worker.stats() if self._worker else {})}
        if self._server is not None:
            stats["server"] = self._server.stats()
        return stats

    def close(self) -> None:
        """This worker has finished; waits for what it pushed, and where it serves as well for the other workers.

        Raises what went wrong.
        """
        if self._closed:
            return
        self._closed = True
        atexit.unregister(self._end)
        try:
            if self._worker is not None:
                self._worker.leave()
            if self._server is not None and self.is_worker:
                with error_context(f"close: rank {self._rank}", (PeerFailed,)):
                    self._server.join()
        except BaseException as error:
            self._fail(error)
            raise
        self._holders.comm.close()

    # Inside.

    def _fail(self, error: BaseException) -> None:
        self._closed = True
        atexit.unregister(self._end)
        if self._server is not None:
            self._server.fail(error)
        announce(self._holders.comm, error)
        if self._worker is not None:
            self._worker.stop()
        if self._server is not None:
            with suppress(Exception):  # others raise it
                self._server.join()
        self._holders.comm.close()

    def _end(self) -> None:
        """At exit: a program that ends well has finished, though it has not said so."""
        if getattr(sys, "last_value", None) is None:
            try:
                self.close()
            except Exception as error:
                log.warning("ParameterServer, at exit: rank %d: %s: %s", self._rank, type(error).__name__, error)

    def _follow(self) -> None:
        """Servers take the options of the first worker that there is."""
        left = [worker for worker in self._settings.workers if worker in self._holders.ranks]
        if self._worker and self._rank == left[0]:
            self._worker.follow(self._optimizer)

    def _working(self, call: str) -> Worker:
        if self._worker is None:
            raise InvalidArgument(f"{call}: rank {self._rank} is a server only; it calls serve()")
        if self._closed:
            raise Error(f"{call}: this ParameterServer is closed")
        return self._worker


def _wait(pending: Pending, wait: bool) -> Pending | None:
    if not wait:
        return pending
    pending.wait()
    return None


__all__ = ["ParameterServer"]
