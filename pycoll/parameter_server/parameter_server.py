"""ParameterServer: servers hold and update the parameters, and workers pull them and push gradients."""

import atexit
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal

import torch

from ..base.logger import log
from ..base.migrations import lift_workers
from ..base.uncaught import uncaught_exception
from ..codec import Codec
from ..codec.parse import named
from ..comm import Communicator, init
from ..comm.lifetime import fail_at_exit, forked
from ..errors import Error, InvalidArgument, PeerFailed, Timeout, error_context
from ..optim.broadcast import broadcast_model, broadcast_state_dict, group_facts, note_first_broadcast, training_stats
from ..optim.buckets import Named
from ..optim.parameters import describe
from ..optim.parameters.coupling import check_separable
from ..runtime.membership.recovery import Recovery
from ..runtime.messages.agreement import agreement
from ..runtime.messages.requests import announce
from ..runtime.monitor.child_error import call_at_childs_end, childs_error
from ..runtime.monitor.journal import journal
from ..training.gradients.saved import worker_residuals
from ..training.gradients.warnings import warn_if_sparse
from ..training.state.checkpoint import warn_of_loss
from .arguments import buffers_of, check_arrays, check_rebuilds, check_saved, check_wait, is_served, named_of
from .buffers import Buffers
from .cache import Cache
from .client import Client
from .ending import Ending
from .final_model import FinalModel, wait_limit
from .first_shards import first_shards
from .holders import Holders
from .meeting import Meeting
from .optimizer_state import check_cut
from .server import Server
from .settings import Settings
from .staleness import Mode
from .survival import Survival
from .worker import Pending, Worker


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
    pulling in an optimizer's step. Parameters are cut into pieces of rows, which consistent hashing assigns to the
    servers, balanced by bytes. Servers keep them in float32, and the optimizer's state with them. Only torch's
    elementwise optimizers get pieces: others (Muon, Adafactor, your own) get whole parameters.

    Construction is collective: it checks that ranks agree, then broadcasts the model and the optimizer's state from
    rank 0. ``close()``, or leaving the ``with`` block, signals that this worker has finished. Rank 0's model then has
    the final parameters, with every worker's updates, and the buffers of the worker that pushed last.

    Args:
        optimizer: any of torch.optim, over CPU parameters of float32, float16 or bfloat16, the same on every rank; each
            server builds one of its class for its pieces. It is not stepped itself. Another class works if its
            constructor needs only the parameters and their options, and its step() needs no closure. One that couples
            parameters (Prodigy) needs a single server. Frozen parameters of other types (float8) are only broadcast.
        named_parameters: ``model.named_parameters()``.
        comm: the communicator, by default ``pycoll.init()``. Messages are sent on a duplicate.
        servers, workers: ranks; by default all are both. Each rank is at least one of them.
        mode: "sync": an update is the mean of one push from every worker, and a pull includes all updates that its
            worker contributed to. "async": each push is an update, and no worker waits.
            ``pycoll.parameter_server.bounded(s)``: each push is an update, but a worker that is more than `s` pushes
            ahead of the slowest waits.
        codec: how gradients are encoded, with error feedback kept by the worker. Vectors and parameters below 4 KiB
            stay float32.
        pull_codec: how pulled parameters are encoded, as differences from the worker's copy; each server then tracks
            every worker's copy.
        piece_bytes: the maximum size of a piece; by default a sixteenth of a server's even share, 4 KiB to 4 MiB.
        on_failure: with "continue", the survivors continue when ranks are lost. Each shard is then on two servers, if
            there are at least two: no acknowledged push is lost unless both are lost together.
        on_members: called after each membership change with the survivors' member numbers, in a thread.
        buffers: tensors that are treated as buffers of the model, although none of its modules holds them.

    Raises:
        InvalidArgument: an argument is invalid on some rank. MismatchError: ranks disagree. Both are raised on every
            rank.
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
        buffers: Iterable[torch.Tensor] | None = None,
    ) -> None:
        parent = init() if comm is None else comm
        with agreement(parent, "ParameterServer") as facts:
            arguments = (servers, workers, mode, named(codec), named(pull_codec), piece_bytes, on_failure)
            self._settings = Settings.check(parent.size, *arguments)
            optimized, others = named_of(optimizer, named_parameters)
            check_rebuilds(optimizer)
            if len(self._settings.servers) > 1:
                check_separable("ParameterServer", optimizer, "pass servers=[0], or use DistributedOptimizer")
            given = buffers_of(buffers)
            facts["buffers"] = ", ".join(map(describe, given)) or "not given"
            facts.update(self._settings.facts(), optimizer=type(optimizer).__name__)
            facts.update(
                (f"parameter {i}", f"'{name}' {describe(p)}") for i, (name, p) in enumerate(optimized + others)
            )
            facts.update(group_facts(optimizer, {id(parameter): name for name, parameter in optimized}))
        self._named = [(name, parameter) for name, parameter in optimized if is_served(parameter)]
        self._unserved = [(name, parameter) for name, parameter in optimized if not is_served(parameter)]
        #: The mode as a `Mode`, with its `name`, its `staleness`, and whether it `averages`.
        self.mode = self._settings.mode
        comm = parent.dup()
        comm.timeout = parent.timeout
        self._holders = Holders(comm, self._settings.servers, on_failure == "continue")
        self._rank = comm.rank
        parameters = [parameter for _, parameter in self._named]
        all_parameters = [parameter for _, parameter in optimized + others]
        broadcast_model(comm, all_parameters, 0)
        self._buffers = Buffers(given)
        self._buffers.start(comm, parameters, all_parameters)
        broadcast_state_dict(comm, optimizer, 0)
        note_first_broadcast(comm)
        self._pieces = pieces = self._settings.cut(self._named, optimizer)
        try:
            for piece in pieces:
                check_cut(optimizer.state.get(parameters[piece.parameter], {}), piece, parameters[piece.parameter])
        except InvalidArgument:
            comm.close()
            raise
        self._worker: Worker | None = None
        self._server: Server | None = None
        self._client: Client | None = None
        self._meeting: Meeting | None = None
        if on_failure == "continue":
            survival = Survival(self._holders, Recovery(comm, on_members))
            self._meeting = survival.meeting
        if self.is_server:
            dispatchers = first_shards(self._holders, self._settings, pieces, optimizer, parameters)
            self._server = Server(self._holders, dispatchers, self._meeting)
            if self._meeting:
                survival.server = self._server
        self._cache = Cache(pieces, parameters, self._settings.pull_codec if self.is_worker else None)
        if self.is_worker:
            self._client = Client(self._holders, self._server, self._meeting)
            self._worker = Worker(self._client, self._named, pieces, self._cache, optimizer, self._settings.codec)
            if self._server is not None:
                self._server.start()
        self._closed, self._started_at = False, time.monotonic()
        journal().systems.add(self)
        atexit.register(self._close_at_exit)
        # The errors of another thread, such as a rank of loopback.run(), do not decide the exit code.
        self._created_in_main_thread = threading.current_thread() is threading.main_thread()
        if self._created_in_main_thread:
            call_at_childs_end(partial(_close_if_alive, weakref.ref(self)), priority=2)  # before communicators close
        warn_if_sparse("ParameterServer", self._rank, self._settings.codec, [p for _, p in self._named])

    @property
    def named_parameters(self) -> list[Named]:
        """The parameters that servers hold, each with the name that push and pull take."""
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
        """Serves requests until all workers have closed. Call it on server-only ranks. Rank 0 then has the final model.

        Raises Timeout if workers wait for another worker, or no request arrives, for longer than the communicator's
        timeout; MismatchError if in mode sync a worker left after fewer pushes than another made; PeerFailed.
        """
        if self._server is None or self.is_worker:
            raise InvalidArgument(f"serve: rank {self._rank} is a worker; its server, if any, runs in a thread")
        with error_context(f"serve: rank {self._rank}", (PeerFailed,)):  # Other errors already name the server.
            if self._rank not in self._settings.readers or self._client:
                self._server.run()
                return
            self._server.serve_workers()
        self._client = Client(self._holders, self._server, self._meeting)
        self._server.start()  # Other ranks may still want their final model.
        try:
            overdue = self._finish("serve", wait=True)
        except BaseException as error:
            self._server.fail(error)
            self._client.close()
            raise
        if overdue:
            raise overdue

    def push(self, gradients: Mapping[str, torch.Tensor | None], wait: bool = True) -> Pending | None:
        """Sends gradients by name. Sparse ones (row-wise COO, as from ``nn.Embedding(sparse=True)``) are sent as rows.

        wait=False returns a Pending at once; the gradients must not be changed until it is done. A missing or None
        gradient counts as zero if another worker has one; if no worker does, the parameter is unchanged.
        """
        return _wait(self._require_worker("push").start("push", gradients, None), wait)

    def pull(
        self,
        names: Iterable[str] | None = None,
        rows: Mapping[str, torch.Tensor] | None = None,
        wait: bool = True,
    ) -> Pending | None:
        """Overwrites this worker's parameters with the servers'.

        names: the parameters to pull, by default all.
        rows: maps a parameter's name to the row numbers to pull, a one-dimensional integer tensor.
        wait: with False, a Pending is returned at once, and its wait() writes the parameters.
        """
        worker = self._require_worker("pull")
        return _wait(worker.start("pull", None, worker.wanted(names, rows)), wait)

    def push_pull(
        self,
        gradients: Mapping[str, torch.Tensor | None],
        rows: Mapping[str, torch.Tensor] | None = None,
        wait: bool = True,
    ) -> Pending | None:
        """Pushes and then pulls, in one message each way."""
        worker = self._require_worker("push_pull")
        return _wait(worker.start("push_pull", gradients, worker.wanted(None, rows)), wait)

    def optimizer_state(self) -> dict[torch.Tensor, dict[str, Any]]:
        """Returns the servers' optimizer state for each parameter, in the form an unsharded optimizer would have."""
        return self._require_worker("optimizer_state").optimizer_state()

    def checkpoint(self) -> tuple[dict[torch.Tensor, dict[str, Any]], dict[str, Any]]:
        """Returns optimizer_state(), and the other worker and server state that restore() needs."""
        state, saved = self._require_worker("checkpoint").state()
        return state, {
            "rank": self._rank,
            "workers": self._surviving_workers(),
            "averages": self.mode.averages,
            **saved,
        }

    def restore(
        self,
        optimizer: torch.optim.Optimizer,
        state: Mapping[torch.Tensor, dict[str, Any]],
        saved: dict[str, Any] | Sequence[dict[str, Any]] | None = None,
    ) -> None:
        """Restores parameter values, per-parameter state and group options on servers and workers.

        All workers call it between two updates; the lowest rank's values are used.

        optimizer: supplies the parameter groups' options.

        state: each parameter's optimizer state, the first result of checkpoint().

        saved: the second result of this worker's checkpoint(), or a list of all workers', or None. A list may come from
        another set of workers; the residuals are then redistributed so that their total effect on the model is
        unchanged. Residuals that cannot be taken over give a RuntimeWarning.
        """
        worker, own = self._require_worker("restore"), None
        all_saved = [saved] if isinstance(saved, Mapping) else list(saved or [])
        for each in all_saved:
            check_saved(each, self._rank)
            check_arrays(each, dict(self._named), self._rank)
        if all_saved:
            are_all = not isinstance(saved, Mapping)
            residuals = {}
            if any(each["residuals"] for each in all_saved):
                if self._settings.codec is None:
                    warn_of_loss("ParameterServer", self._rank, "drops the saved residuals, because it has no codec")
                else:
                    workers, averages = self._surviving_workers(), self._settings.mode.averages
                    lifted = lift_workers(all_saved, workers, are_all=are_all, averages=averages)
                    residuals = worker_residuals(lifted, self._rank, workers, averages=averages)
            own = {
                **next((each for each in all_saved if each["rank"] == self._rank), all_saved[0]),
                "residuals": residuals,
            }
        worker.load(optimizer, state, own)

    def stats(self) -> dict[str, Any]:
        """Returns this rank's statistics, including everything in ``comm.stats``.

        Workers have ``sent_bytes`` and ``received_bytes``, to and from other ranks, without message headers. Servers
        have a dict under ``"server"``, with the same two counts and:

        shard_bytes: the size of the parameters that this server holds.

        staleness: a histogram of how many pushes a pulling worker was ahead of the slowest.

        lag: a histogram of how many updates a shard received between a worker's pull and its push of the resulting
        gradient.

        queue: a histogram of the queue length when a request arrived.

        queue_length: the current length of the queue.
        """
        stats: dict[str, Any] = {**training_stats(self._holders.comm), **(self._worker.stats() if self._worker else {})}
        if self._server is not None:
            stats["server"] = self._server.stats()
        return stats

    def close(self, wait: bool | None = None) -> None:
        """Finishes this worker and waits for its pushes. Rank 0 and ranks that also serve wait for the other workers
        too, and pull the final parameters.

        Rank 0 gets all parameters, with whole embedding tables. Another rank that works and serves gets those that it
        has pulled whole. Both get the buffers of the worker that pushed last, and a rank 0 that only serves also gets
        the frozen layers that this worker has loaded. Any other worker keeps its last pull, and any other server its
        initial model. A parameter that the script has changed since its last pull keeps its values, and that worker
        then keeps its buffers too. A parameter whose memory the script has freed stays free.

        wait: how long a rank 0 that only works waits. None: four times as long as it has trained, and at least 5 s.
        True: for as long as updates come. Both then raise Timeout. False: it takes the parameters as they are. Other
        ranks ignore it, since a server has to stay and another worker never waits. Any wait ends with Timeout if no
        update comes for half the communicator's timeout. With False, rank 0 keeps the whole model of its last pull if
        the buffers that match the servers' parameters are still on an open worker.

        A parameter server that is open at exit is closed then. An error that the program has not seen gives exit
        code 1.

        Raises any error that occurred.
        """
        check_wait(wait, self._rank)
        if not self._closed and (overdue := self._close(wait)):
            raise overdue

    # ---- Internals

    def _close(self, wait: bool | None) -> Timeout | None:
        """Closes this rank's part, and returns the Timeout from _finish(), if there is one."""
        self._closed = True
        atexit.unregister(self._close_at_exit)
        overdue = None
        try:
            if self._worker is not None:
                loaded = {} if 0 in self._settings.workers else self._buffers.loaded()  # A worker loads its own.
                self._worker.leave(self._buffers.tensors() | loaded)
                overdue = self._finish("close", self.is_server or wait)
        except BaseException as error:
            self._fail(error)
            raise
        self._holders.comm.close()
        return overdue

    def _finish(self, call: str, wait: bool | None) -> Timeout | None:
        """Pulls the final model if this rank is in Settings.readers, and joins the client and server threads.

        Returns a Timeout if it stopped waiting for other workers. Only this rank is to raise it, since those workers
        may continue.
        """
        assert self._client
        overdue = None
        context = partial(error_context, f"{call}: rank {self._rank}", (PeerFailed,))
        if self._server is not None:
            with context():
                self._server.await_workers()
        if self._rank in self._settings.readers:
            final = FinalModel(
                self._client, self._cache, self._named, self._pieces, self._buffers, is_worker=self.is_worker
            )
            limit = wait_limit(wait, time.monotonic() - self._started_at)
            overdue = final.pull(call, self._holders.comm.timeout, limit)
        self._client.close()
        if self._server is not None:
            with context():
                self._server.join()
        return overdue

    def _fail(self, error: BaseException) -> None:
        if self._holders.comm.closed:
            return
        self._closed = True
        atexit.unregister(self._close_at_exit)
        if self._server is not None:
            self._server.fail(error)
        announce(self._holders.comm, error)
        if self._client is not None:
            self._client.close()
        if self._server is not None:
            with suppress(Exception):  # The other ranks raise it.
                self._server.join()
        self._holders.comm.close()

    def _close_at_exit(self) -> None:
        """Closes at exit as a `with` block would. A thread that is still inside torch later would abort the process."""
        if self._closed or forked():
            return
        if (cause := uncaught_exception() or childs_error()) is not None:
            self._fail(cause)
            return
        is_known = self._holders.comm.closed or (self._client is not None and self._client.has_raised)
        try:
            self._close(None)  # Rank 0 has no use for the final model now, so it may lack slower workers' updates.
        except Exception as error:
            log.warning("ParameterServer, at exit: rank %d: %s: %s", self._rank, type(error).__name__, error)
            if self._created_in_main_thread and not is_known:
                fail_at_exit(error)

    def _surviving_workers(self) -> list[int]:
        return [worker for worker in self._settings.workers if worker in self._holders.ranks]

    def _require_worker(self, call: str) -> Worker:
        if self._worker is None:
            raise InvalidArgument(f"{call}: rank {self._rank} is a server only and must call serve() instead")
        if self._closed:
            raise Error(f"{call}: this ParameterServer is closed")
        return self._worker


def _close_if_alive(reference: weakref.ref[ParameterServer]) -> None:
    if server := reference():
        server._close_at_exit()


def _wait(pending: Pending, wait: bool) -> Pending | None:
    if not wait:
        return pending
    pending.wait()
    return None


__all__ = ["ParameterServer"]
