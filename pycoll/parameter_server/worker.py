"""A parameter server's worker, which turns gradients into requests, and replies into parameter values."""

import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent import futures
from typing import Any

import numpy as np
import torch

from ..base.arguments import wait_limit
from ..base.logger import level_of_program
from ..codec import Codec
from ..comm.lifetime import refuse_fork
from ..errors import InvalidArgument, Timeout, error_context
from ..optim.buckets import Named
from ..optim.parameters.coupling import options_of
from .arguments import check_gradient, limits_of
from .cache import Cache
from .client import Client
from .edits import EditWatch
from .optimizer_state import cut_state, join_state
from .partition import Piece, as_rows, flat
from .protocol import Entry, Loaded, Reply, Request, rates_of
from .residuals import Residuals

Rows = list[tuple[int, "np.ndarray | None"]]  # pieces, and which of their rows; None: all
_OVERRULED_FACTOR, _OVERRULED_PUSHES = 100, 10  # A warm-up passes such a ratio of rates within fewer pushes.


class Pending:
    """A push or pull in progress."""

    def __init__(
        self,
        what: str,
        client: Client,
        job: Callable[[], dict[int, Reply]],
        finish: Callable[[dict[int, Reply]], None] | None,
    ) -> None:
        self._error_prefix, self._client, self._future, self._finish = what, client, client.submit(job), finish

    def done(self) -> bool:
        """True if wait() would not wait."""
        refuse_fork("done", self._future)
        return self._future.done()

    def wait(self, timeout: float | None = None) -> None:
        """Waits for the operation, and writes any pulled values to the parameters.

        timeout: seconds after which Timeout is raised, while the operation keeps running. With None, only the
        operation's own deadline applies.
        """
        refuse_fork("wait", self._future)
        if not futures.wait([self._future], wait_limit(timeout)).done:
            raise Timeout(f"wait: the operation was not done within {timeout} s and is still running")
        with error_context(self._error_prefix):
            replies = self._client.result(self._future)
        if self._finish is not None:
            finish, self._finish = self._finish, None
            finish(replies)


class Worker:
    """Validates and starts the user's pushes and pulls. Encoding and decoding run as jobs in the client's thread."""

    def __init__(
        self,
        client: Client,
        named: Sequence[Named],
        pieces: Sequence[Piece],
        cache: Cache,
        optimizer: torch.optim.Optimizer,
        codec: Codec | None,
    ) -> None:
        """Keeps `optimizer`, so that changes to the options of its groups can be sent to the servers."""
        self._client, self._named, self._pieces, self._cache = client, named, pieces, cache
        self._index_by_name = {name: i for i, (name, _) in enumerate(named)}
        self._pieces_of = [[piece for piece in pieces if piece.parameter == i] for i in range(len(named))]
        self._residuals = Residuals(codec, stream=client.rank)
        self._optimizer, self._last_options_repr = optimizer, ""
        self._take_changed_options()
        # The latest pushes' learning rates: this worker's, and the far lower one that the servers applied.
        self._overruled_lrs: list[tuple[float, float]] | None = []
        self._push_count = 0
        self._edits: dict[int, list[tuple[Entry, str]]] = {}  # by server

    def watch(self) -> EditWatch:
        """Returns the EditWatch that tracks what pulls write to the parameters."""
        return self._cache.watch

    def upload(self, written: Mapping[int, torch.dtype]) -> None:
        """Attaches the current values of edited parameters to the next push. written: from EditWatch.written()."""
        self._edits = {}
        for i, dtype in written.items():
            for piece in self._pieces_of[i]:
                entry = Entry(piece.index, None, flat(piece.of(self._named[i][1])).copy())
                self._edits.setdefault(piece.server, []).append((entry, str(dtype).removeprefix("torch.")))

    def start(self, call: str, gradients: Mapping[str, torch.Tensor | None] | None, wanted: Rows | None) -> Pending:
        """Starts a push of `gradients`, a pull of the pieces and rows in `wanted`, or both. None omits that part.

        call: the name of the API call, for messages.

        Raises InvalidArgument for an unknown parameter name or an invalid gradient.
        """
        what = self._error_prefix(call)
        pushed = None if gradients is None else self._checked_gradients(gradients)
        options = None if gradients is None else self._take_changed_options()
        versions, rates = dict(self._cache.versions), rates_of(self._optimizer.param_groups)
        self._warn_if_overruled()
        edits, self._edits = self._edits, {}

        def job() -> dict[int, Reply]:
            requests = {
                server: Request(
                    options,
                    edits=edits.get(server),
                    push=None if pushed is None else [],
                    tables=[i for i, gradient in pushed or [] if gradient.is_sparse],
                    pull=None if wanted is None else [],
                    base=versions.get(server, 0),
                )
                for server in self._client.servers
            }
            for server, entry in self._encode_gradients(pushed or []):
                requests[server].push.append(entry)  # type: ignore[union-attr]
            for index, rows in wanted or []:
                requests[self._pieces[index].server].pull.append((index, rows))  # type: ignore[union-attr]
            replies = self._client.ask(requests)
            for reply in replies.values():
                self._cache.take(reply)
            if pushed is not None:
                self._compare_rates(rates, replies[self._client.servers[0]].rates or rates)
            return replies

        self._push_count += pushed is not None
        return Pending(what, self._client, job, None if wanted is None else self._cache.show)

    def wanted(self, names: Iterable[str] | None, rows: Mapping[str, torch.Tensor] | None) -> Rows:
        """Translates a pull's arguments into (piece index, row numbers within the piece) pairs; None means all rows.

        Raises InvalidArgument for an unknown parameter name or invalid row numbers.
        """
        chosen = list(self._index_by_name) if names is None else list(names)
        wanted: Rows = []
        for name in chosen:
            if name not in self._index_by_name:
                raise InvalidArgument(f"pull: there is no parameter '{name}'")
        counts = {name: as_rows(self._named[self._index_by_name[name]][1]).shape[0] for name in chosen}
        limits = limits_of(rows or {}, counts, self._client.rank)
        for name in chosen:
            i = self._index_by_name[name]
            if name not in limits:
                wanted += [(piece.index, None) for piece in self._pieces_of[i]]
                continue
            limit = limits[name]
            for piece in self._pieces_of[i]:
                own = limit[(limit >= piece.begin) & (limit < piece.end)] - piece.begin
                if own.size:
                    wanted.append((piece.index, own))
        return wanted

    def optimizer_state(self) -> dict[torch.Tensor, dict[str, Any]]:
        """Returns the servers' optimizer state of each parameter."""
        requests = {server: Request(state=True) for server in self._client.servers}
        return self._joined_states(self._ask("optimizer_state", requests))

    def state(self) -> tuple[dict[torch.Tensor, dict[str, Any]], dict[str, Any]]:
        """Returns two parts of a checkpoint for load(): the servers' optimizer state of each parameter, and a dict.

        The dict has `step` and `residuals`, the state of error feedback, and `exact`, the servers' float32 values of
        the parameters that workers get rounded or encoded. State that the servers' optimizer keeps in its parameter
        groups is copied to the groups of this worker's optimizer.
        """
        requests = {server: Request(state=True) for server in self._client.servers}
        for piece in self._pieces:
            if self._cache.is_held(piece) or self._named[piece.parameter][1].dtype != torch.float32:
                requests[piece.server].exact.append(piece.index)
        replies = self._ask("state_dict", requests)
        for reply in replies.values():
            for group, own in zip(self._optimizer.param_groups, reply.options, strict=True):
                group.update(own)
        exact: dict[str, torch.Tensor] = {}
        for entry in (entry for reply in replies.values() for entry in reply.entries):
            piece = self._pieces[entry.piece]
            name, parameter = self._named[piece.parameter]
            whole = exact.setdefault(name, torch.empty(parameter.shape, dtype=torch.float32))
            part = piece.of(whole)
            part.copy_(torch.from_numpy(entry.wire).view(part.shape))
        feedback = self._client.result(self._client.submit(lambda: self._residuals.state(self._pieces)))
        residuals = {self._named[i][0]: torch.from_numpy(array) for i, array in feedback["residuals"].items()}
        return self._joined_states(replies), {"step": feedback["step"], "residuals": residuals, "exact": exact}

    def load(
        self,
        optimizer: torch.optim.Optimizer,
        states: Mapping[torch.Tensor, dict[str, Any]],
        saved: Mapping[str, Any] | None,
    ) -> None:
        """Loads the parameters' values, states and options into the servers, together with all other workers.

        saved: the second result of state(), or None.
        """
        saved = {"step": -1, "residuals": {}, "exact": {}} if saved is None else saved
        residuals = {self._index_by_name[name]: array.numpy() for name, array in saved["residuals"].items()}
        options = [options_of(group) for group in optimizer.param_groups]
        self._take_changed_options()  # Later changes are relative to these.
        requests = {server: Request(options, load=[]) for server in self._client.servers}
        for piece in self._pieces:
            name, parameter = self._named[piece.parameter]
            numbers = flat(piece.of(saved["exact"].get(name, parameter)))
            state = cut_state(states.get(parameter, {}), piece, parameter)
            requests[piece.server].load.append(Loaded(piece.index, numbers, state))  # type: ignore[union-attr]

        def job() -> dict[int, Reply]:
            self._residuals.load({"step": saved["step"], "residuals": residuals}, self._pieces)
            replies = self._client.ask(requests)
            for reply in replies.values():
                self._cache.take(reply)
            return replies

        with error_context(self._error_prefix("load_state_dict")):
            self._cache.show(self._client.result(self._client.submit(job)))

    def _ask(self, call: str, requests: dict[int, Request]) -> dict[int, Reply]:
        with error_context(self._error_prefix(call)):
            return self._client.result(self._client.submit(lambda: self._client.ask(requests)))

    def _error_prefix(self, call: str) -> str:
        """Returns the beginning of an error message about this call."""
        return f"{call}: rank {self._client.rank}, after {self._push_count} pushes"

    def _joined_states(self, replies: dict[int, Reply]) -> dict[torch.Tensor, dict[str, Any]]:
        parts = {i: state for reply in replies.values() for i, state in (reply.state or {}).items()}
        states = {}
        for (_, parameter), pieces in zip(self._named, self._pieces_of, strict=True):
            found = [(piece, parts[piece.index]) for piece in pieces if piece.index in parts]
            if found:
                states[parameter] = join_state(parameter, found)
        return states

    def stats(self) -> dict[str, Any]:
        """Returns the bytes sent to and received from other ranks."""
        return self._client.stats()

    def leave(self, buffers: Mapping[str, torch.Tensor]) -> None:
        """Tells the servers that this worker has finished, after all operations that it has started."""
        requests = {server: Request(leave=True) for server in self._client.servers}
        copies = {key: buffer.detach().to("cpu", copy=True) for key, buffer in buffers.items()}
        requests[self._client.servers[0]].buffers = copies
        self._ask("close", requests)

    def _compare_rates(self, own: list[float], applied: list[float]) -> None:
        if (overruled := self._overruled_lrs) is not None:
            if max(own, default=0) > _OVERRULED_FACTOR * max(applied, default=0):
                overruled.append((max(own), max(applied)))
            else:
                overruled.clear()

    def _warn_if_overruled(self) -> None:
        """Warns once if the servers keep applying a far lower learning rate than this worker's.

        Servers follow the lowest-ranked worker's schedule, which may have ended while this worker still trains.
        """
        if len(latest := list(self._overruled_lrs or ())) >= _OVERRULED_PUSHES:
            self._overruled_lrs = None
            warnings.warn(
                f"push: rank {self._client.rank} has the learning rate {latest[-1][0]:g}, but servers apply "
                f"{latest[-1][1]:g} of a lower-ranked worker's schedule; close() a worker when it has finished, and "
                "give every worker a schedule",
                RuntimeWarning,
                level_of_program(),
            )

    def _encode_gradients(self, gradients: list[tuple[int, torch.Tensor]]) -> Iterator[tuple[int, Entry]]:
        """Yields the server and the encoded entry of each piece of these gradients."""
        self._residuals.step()
        for i, gradient in gradients:
            if not gradient.is_sparse:
                for piece in self._pieces_of[i]:
                    yield piece.server, self._residuals.entry(piece, flat(piece.of(gradient)), None)
                continue
            gradient = gradient.coalesce()
            rows, values = gradient.indices()[0].numpy(), gradient.values()
            for piece in self._pieces_of[i]:
                first, last = np.searchsorted(rows, [piece.begin, piece.end])
                if first < last:
                    own = rows[first:last] - piece.begin
                    yield piece.server, self._residuals.entry(piece, flat(values[first:last]), own)

    def _checked_gradients(self, gradients: Mapping[str, torch.Tensor | None]) -> list[tuple[int, torch.Tensor]]:
        checked = []
        for name, gradient in gradients.items():
            if name not in self._index_by_name:
                raise InvalidArgument(f"push: there is no parameter '{name}'")
            if gradient is None:
                continue
            check_gradient(name, gradient, self._named[self._index_by_name[name]][1].shape, self._client.rank)
            checked.append((self._index_by_name[name], gradient.detach()))
        return checked

    def _take_changed_options(self) -> list[dict[str, Any]] | None:
        """Returns the groups' options if a scheduler, say, has changed them since the last call; else None."""
        now = [options_of(group) for group in self._optimizer.param_groups]
        before, self._last_options_repr = self._last_options_repr, repr(now)
        return now if before != self._last_options_repr else None


__all__ = ["Pending", "Worker"]
