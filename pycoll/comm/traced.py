"""A communicator's tracing: events, metrics, timelines and flight records. See docs/reference/tracing.md."""

import heapq
import os
from collections.abc import Collection
from operator import itemgetter
from pathlib import Path
from typing import Any

from .. import _core
from ..base.logger import set_generation
from ..errors import InvalidArgument
from ..runtime.bootstrap.group import Group
from ..runtime.environment.settings import Settings
from ..runtime.messages.agreement import agreement
from ..runtime.monitor import flight, timeline, torch_hooks
from ..runtime.monitor.events import as_dicts
from ..runtime.monitor.group import TracedGroup, traced_groups
from ..runtime.monitor.journal import is_thread, journal
from ..runtime.monitor.observer import observer
from ..runtime.monitor.report import Report


class Traced(_core.Communicator):
    """Provides events, metrics, timeline and flight_record."""

    _settings: Settings

    def _begin_trace(self, group: Group) -> None:
        members = [self.world_rank(rank) for rank in range(self.size)]
        compression = group.world.compression if group.world else None
        self._traced_group = TracedGroup(
            self._trace, group.id, members, members[self.rank], self.transport, compression
        )
        traced_groups[self] = self._traced_group
        self._journal, self._observer = journal(), observer()
        self._journal.add(self._traced_group, group.roster.job)
        if self._settings.trace.monitors:
            torch_hooks.install()
        if self._observer:
            self._observer.begin(self.node_rank)

    def _note_generation(self, generation: int, lost: Collection[int] = ()) -> None:
        self._journal.generation = max(generation, self._journal.generation)
        self._journal.lost |= set(lost)
        if not is_thread():
            set_generation(self._journal.generation)
        if self._observer and lost:
            self._observer.forget(lost)

    def _forget_job(self) -> None:
        """Clears the job's size, lost ranks and peer monitors from this process's tracing state, before it rejoins.

        The next group that it joins then supplies its member number and peers.
        """
        self._journal.size, self._journal.lost = 0, frozenset()
        if self._observer:
            self._observer.forget([self.world_rank(rank) for rank in range(self.size)])

    def events(self) -> list[dict[str, Any]]:
        """Returns this rank's recent operations on this communicator in order of completion, then the pending ones.

        Each has ``operation``, ``sequence``, ``dtype``, ``count``, ``bytes``, ``codec``, ``algorithm``, ``transport``,
        ``wire_bytes`` and ``outcome``; the timestamps ``enqueued``, ``started``, ``blocked`` and ``ended``, in seconds
        of ``time.CLOCK_MONOTONIC_RAW``; seconds per phase in ``phases``; ``late``, the rank that arrived last; and
        ``awaited``, the rank whose data was waited for longest. PowerSGD's matrix products appear as the operations
        "encode" and "decode".

        At least 4000 events are kept (PYCOLL_EVENTS). Any thread may call this, even after close().
        """
        report = self._traced_group.report()
        done, pending = (as_dicts(each, report.codecs, report.transport) for each in (report.events, report.under_way))
        spans = [span.as_dict(report.transport) for span in self._journal.spans() if span.group == report.id]
        return [*heapq.merge(done, spans, key=itemgetter("ended")), *pending]

    def metrics(self) -> dict[str, Any]:
        """Returns this rank's metrics over all its communicators (optimizers have their own). Thread-safe.

        The keys are ``training_seconds``, ``communication_share``, ``parallel_efficiency``, ``dropped_events`` and
        more. ``values`` holds the values passed to :func:`pycoll.trace.record`, residual norms and staleness.
        ``collectives`` holds calls, bytes, time and bus bandwidth by kind and size. docs/reference/tracing.md lists all
        metrics.
        """
        from ..runtime.monitor.metrics import metrics_of

        return metrics_of(self._journal)

    def timeline(self, path: str | os.PathLike[str] | None = None, *, profile: Any = None) -> dict[str, Any] | None:
        """Returns all ranks' recent events as a Chrome trace: a JSON object on rank 0, None elsewhere. Collective.

        path: a file to which rank 0 also writes the trace, compressed if it ends with .gz.
        profile: a finished torch.profiler.profile of this rank, to merge into the trace.

        Raises InvalidArgument on all ranks if an argument is invalid on any rank, or the file cannot be written.
        """
        comm: Any = self
        with agreement(comm, "timeline"):
            file, ranges = self._checked_path("timeline", path), torch_hooks.ranges_of(profile)
            if profile is not None and ranges is None:
                raise InvalidArgument(f"timeline: rank {self.rank} got {profile!r}, wanted a profile that has ended")
        if self._observer:
            self._observer.sample_clock()
        report = (self._observer or self._journal).history()
        if ranges and not self._journal.ranges:
            report.ranges += ranges
        gathered, trace = comm.gather_object(report.pack()), None
        with agreement(comm, "timeline"):
            if gathered:
                trace = timeline.chrome_trace([Report.unpack(packed) for packed in gathered])
                trace["traceEvents"] = list(trace["traceEvents"])
            if trace and file:
                try:
                    timeline.write(trace, file)
                except OSError as error:
                    raise InvalidArgument(f"timeline: rank 0 cannot write {file}: {error.strerror}") from None
        return trace

    def flight_record(self, directory: str | os.PathLike[str] | None = None) -> Path:
        """Writes this rank's recent events to ``directory/rank_N`` for ``pycoll explain``, and returns that path.

        directory: by default PYCOLL_FLIGHT_DIR, or the job's folder in ~/.cache/pycoll/flight.

        Not collective. Raises OSError if the file cannot be written.
        """
        settings = self._settings.trace
        folder = self._checked_path("flight_record", directory) or settings.flight_dir
        return flight.write(self._journal.report(flight.EVENTS), folder, settings.flight_prefix)

    def _checked_path(self, operation: str, path: Any) -> Path | None:
        if path is not None and not isinstance(path, (str, os.PathLike)):
            raise InvalidArgument(f"{operation}: rank {self.rank} got {path!r}, wanted a path")
        return None if path is None else Path(path).absolute()
