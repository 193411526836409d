"""The phases of a job on one rank: prepare, map, shuffle, reduce and output."""

import functools
import itertools
import resource
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from .._records import Collector, Folder, Merge, RecordLog, Segments
from ..base.logger import log
from ..comm import Communicator
from ..errors import Error, InvalidArgument
from ..runtime.membership.recovery import Recovery
from ..runtime.messages.agreement import agreement
from ..runtime.messages.watchdog import Watchdog
from ..trace import record
from .groups import FREQUENT, Reducer, reduce_groups
from .maps import Positions, Words
from .memory import Memory
from .output import Kinds, Output
from .pairs import Pairs, combined, mapped
from .result import Result, Stats
from .shuffle import Cut, cut_by_hash, cut_by_range, shuffle
from .sources.source import Records, Source, Split, share
from .sources.text import Text, check_positions


class Phases:
    """Runs the phases of one MapReduce job on this rank, and holds the job's state between them."""

    def __init__(
        self,
        comm: Communicator,
        fold: str,
        order: str,
        output: Output | None,
        memory: int | str | None,
        folder: Folder,
        progress: Any,
        continues: bool,
    ) -> None:
        self.comm = comm.dup() if continues else comm  # It is replaced when ranks are lost.
        if continues:
            self._recovery = Recovery(self.comm)
        self.fold, self.order, self.output = fold, order, output
        self.folder, self.progress = folder, progress
        self.stats = Stats()
        self.continues = continues
        self.watchdog = self._make_watchdog()
        self._splits_by_member: dict[int, list[Split]] = {}  # the splits that each member has mapped or is to map
        self._unmapped_splits: list[Split] = []  # those that this rank has yet to map
        self._total_bytes = 0  # bytes of all splits
        self.phase, self.prepared = "prepare", False
        self._done_bytes = 0
        self._budget = memory

    def prepare(self, source: Source, map: Any) -> None:
        """Divides the input files into splits, and assigns these to the ranks. A file error is raised on all ranks."""
        begin = time.perf_counter()
        splits: list[Split] = []
        self._splits_by_member, self._unmapped_splits = {}, []
        with agreement(self.comm, "mapreduce"):
            self.memory = Memory.of(self._budget, self.comm.rank)
            RecordLog(self.folder)  # This raises if the folder cannot be written.
            self._collector = Collector(self.fold, self.order, self.memory.records, self.folder)
            if self.comm.rank == 0:
                splits = self._find_splits(source, map)
        if self.output:
            self.output.old = self.comm.broadcast_object(self.output.old)
        splits = self.comm.broadcast_object(splits)
        self.stats.seconds["prepare"] = time.perf_counter() - begin
        if isinstance(source, Records):
            self._unmapped_splits = [Split("", 0, 0)]
        else:
            self._assign(splits)
        self.prepared = True

    def _assign(self, splits: list[Split]) -> None:
        """Divides these input splits among the ranks. All ranks must pass the same list."""
        self._total_bytes = sum(split.nbytes for split in splits)
        for rank, (member, member_splits) in enumerate(
            zip(self.comm.members, share(splits, self.comm.size), strict=True)
        ):
            self._splits_by_member.setdefault(member, []).extend(member_splits)
            if rank == self.comm.rank:
                self._unmapped_splits += member_splits

    def close(self) -> None:
        """Closes the watchdog and the job's own communicator. Collective among the ranks that have not failed."""
        self.watchdog.close()
        if self.continues:
            self.comm.close()

    def until_done(self, work: Callable[[], Result], source: Source) -> Result:
        """Runs `work`, and redoes the work of lost ranks, until all survivors have their results. Collective."""
        recovery = self._recovery

        def attempt() -> Result:
            # This is not passed as `regroup`, which would also delete the files of a result that is kept.
            if self.comm is not recovery.comm:
                self._redistribute(recovery.comm, source)
            result = work()
            if not self.output:  # Each rank keeps its results, so they count only once all have theirs.
                self.comm.barrier()
            return result

        result = recovery.run(attempt, release=lambda: self.watchdog.close())
        # No rank may leave while another may still have to ask it whether all have their results.
        recovery.run(lambda: recovery.comm.barrier(), confirmed=False)
        return result

    def _redistribute(self, comm: Communicator, source: Source) -> None:
        """Assigns the lost ranks' splits to the survivors, which map them and shuffle again. Collective."""
        self.comm = comm
        lost = [member for member in self._splits_by_member if member not in comm.members]
        if isinstance(source, Records):
            raise Error("mapreduce: lost ranks held the only copy of some records")
        log.info("mapreduce: in %s, ranks %s were lost; continuing with world size %d", self.phase, lost, comm.size)
        if self.watchdog.error:  # It has given up and stopped the collector, perhaps in the middle of a split.
            self._collector = Collector(self.fold, self.order, self.memory.records, self.folder)
            self._unmapped_splits = list(self._splits_by_member[comm.members[comm.rank]])
        self._assign([split for member in lost for split in self._splits_by_member.pop(member)])
        self.watchdog = self._make_watchdog()
        # If any rank has not received the splits, all start over.
        self.prepared = bool(comm.allreduce(np.array([self.prepared]), "min")[0])
        if self.output:
            self.output.move(comm, begun=self.prepared)

    def _make_watchdog(self) -> Watchdog:
        own = self.comm.dup()
        repeat = functools.partial(Recovery(own).run, confirmed=False) if self.continues else None
        return Watchdog(own, "mapreduce", repeat)

    def _find_splits(self, source: Source, map: Any) -> list[Split]:
        """Returns all ranks' splits, after checking that the output folder can take the results."""
        splits: list[Split] = []
        if not isinstance(source, Records):
            splits.extend(source.splits())
            if isinstance(map, Positions):
                check_positions(source, splits)
        if self.output:
            if source.files:
                source.files.check_outside(splits, self.output.folder, self.output.options)
            self.output.prepare()
        return splits

    def map(self, source: Source, map: Any, combine: Any, counts: bool) -> None:
        """Maps the splits that this rank has not mapped yet."""
        begin, self.phase = time.perf_counter(), "map"
        collector, self._done_bytes = self._collector, 0

        def work() -> None:
            collector.resume()
            while self._unmapped_splits:
                split = self._unmapped_splits[0]
                if isinstance(source, Text) and isinstance(map, (Words, Positions)) and source.is_utf8():
                    self._map_text(source, split, map, collector)
                else:
                    self._map_records(source, split, map, combine, counts, collector)
                self._done_bytes += split.nbytes
                del self._unmapped_splits[0]
            collector.finish()

        self.watchdog.run(
            "map", work, lambda: self._done_bytes, self._progress_callback("map", self._total_bytes), collector.stop
        )
        self.stats.records, self.stats.spilled, self.stats.runs = collector.records, collector.spilled, collector.runs
        record(spilled_bytes=collector.spilled)
        self.stats.seconds["map"] = self.stats.seconds.get("map", 0) + time.perf_counter() - begin

    def _map_text(self, source: Text, split: Split, map: Words | Positions, collector: Collector) -> None:
        """Maps a split of UTF-8 text as bytes, without decoding its lines; in the C++ core if `reduce` is built in."""
        folds = self.fold != "none"
        # As Python objects, words take several times their bytes.
        block = self.memory.block if folds else max(self.memory.block // 8, 64 << 10)
        for position, data in source.blocks(split, block, self.memory.record, words=isinstance(map, Words)):
            self.watchdog.check()
            if isinstance(map, Positions):
                collector.add_positions(data, position)
            elif folds:
                collector.add_words(data)
            else:
                words = bytes(data).split()
                collector.add_pairs(map.pairs(words), self.watchdog.check, False)

    def _map_records(
        self, source: Source, split: Split, map: Any, combine: Any, counts: bool, collector: Collector
    ) -> None:
        check = self.watchdog.check
        for records in source.read(split, self.memory.block, self.memory.record):
            pairs: Pairs = itertools.chain.from_iterable(mapped(map, records, check))
            collector.add_pairs(combined(pairs, combine) if combine else pairs, check, counts)

    def shuffle(self, keeps_keys: bool) -> list[Segments]:
        """Shuffles the mapped records, and returns those that this rank reduces.

        keeps_keys: whether reduce leaves the keys unchanged, so that their fit to the output format can be checked now.
        """
        begin, self.phase = time.perf_counter(), "shuffle"
        collector = self._collector
        self._agree_on_keys(collector, keeps_keys)
        by_key = self.order == "key"
        cut = cut_by_range(self.comm, collector, self.memory) if by_key else cut_by_hash(self.comm, collector)
        parts = self.watchdog.run("shuffle", lambda: self._partition(collector, cut), lambda: 0, stop=collector.stop)
        sources, self.stats.sent = shuffle(self.comm, parts, self.fold, self.order, self.folder, self.memory)
        self.stats.reduced = sum(segments.bytes for source in sources for segments in source)
        reduced = self.comm.allgather(np.array([self.stats.reduced], np.int64))
        self.stats.skew = float(reduced.max() / max(reduced.mean(), 1))
        self.stats.seconds["shuffle"] = time.perf_counter() - begin
        if not self.continues:
            del self._collector  # what went to other ranks is not needed any more
        return [segments for source in sources for segments in source]

    def _agree_on_keys(self, collector: Collector, keeps_keys: bool) -> None:
        """Raises InvalidArgument on all ranks if keys have several types, or one that the output cannot hold."""
        gathered = self.comm.allgather_object((collector.key_types, collector.kinds))
        types = [(key_type, rank) for rank, (key_types, _) in enumerate(gathered) for key_type in key_types]
        for key_type, rank in types:
            if key_type != types[0][0]:
                raise InvalidArgument(
                    f"mapreduce: keys are of type {types[0][0]} on rank {types[0][1]} and of type {key_type} on rank "
                    f"{rank}, wanted one type in a job"
                )
        self._kinds = _kinds_of(gathered)
        if keeps_keys and self.output:
            values = self._kinds.values if self.fold != "none" else frozenset("")
            Kinds(self._kinds.keys, values).check(self.output.format)

    def _partition(self, collector: Collector, cut: Cut) -> list[list[Segments]]:
        """Returns the segments of sorted records to send to each rank.

        If merging the collector's sorted runs during the shuffle would need too much memory, it first compacts them
        into one.
        """
        parts = cut(collector)
        large = self.memory.too_large(parts, self.fold)
        if collector.runs > 1 and (large or self.memory.too_many(collector.runs * self.comm.size)):
            collector.compact()
            parts = cut(collector)
        return parts

    def reduce(self, sources: list[Segments], reducer: Reducer | None) -> Result:
        begin, self.phase = time.perf_counter(), "reduce"
        merge = Merge(self.fold, self.order, sources, self.memory.buffer(len(sources)))
        total = self.comm.allreduce(np.array([self.stats.reduced], np.int64)).item()
        self._done_bytes = 0
        record_log: RecordLog | None = None
        if reducer or not self.output:
            record_log = RecordLog(self.folder)
            work = functools.partial(self._reduce_into, record_log, merge, reducer)
            self.watchdog.run("reduce", work, lambda: self._done_bytes, self._progress_callback("reduce", total))
            self.stats.results = record_log.count
        if self.output:
            if record_log:
                self._kinds = _kinds_of(self.comm.allgather_object((record_log.key_types, record_log.kinds)))
                merge, record_log = Merge("none", "hash", [record_log.segments()], self.memory.buffer(1)), None
            self._write(self.output, merge, None if reducer else self._progress_callback("reduce", total))
        if reducer:
            self._warn_of_frequent_keys()
        self.stats.peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        self.stats.seconds["reduce"] = time.perf_counter() - begin
        return Result(record_log, self.output.files if self.output else [], self.stats)

    def _reduce_into(self, record_log: RecordLog, merge: Merge, reducer: Reducer | None) -> None:
        if reducer:
            self.stats.frequent = reduce_groups(self._pairs(merge), reducer, record_log, self.watchdog.check)
            return
        while record_log.take(merge, self.memory.rows):
            self._note_progress(merge)

    def _pairs(self, merge: Merge) -> Iterator[tuple[Any, Any]]:
        while pairs := merge.pairs(min(self.memory.rows, 1 << 20) // 4):
            self._note_progress(merge)
            yield from pairs

    def _note_progress(self, merge: Merge) -> None:
        self._done_bytes = merge.read
        self.watchdog.check()

    def _write(self, output: Output, merge: Merge, report: Callable[[int], None] | None) -> None:
        """Writes and publishes the output: all ranks' files get their final names, or none does."""
        self.phase = "output"
        self._kinds.check(output.format)

        def work() -> None:
            output.write(merge, self._kinds, self.memory.rows, lambda: self._note_progress(merge))

        self.watchdog.run("output", work, lambda: self._done_bytes, report)
        self.stats.results = merge.taken
        output.publish()

    def _warn_of_frequent_keys(self) -> None:
        """Gathers the most frequent keys of all ranks. Rank 0 warns if one of them dominates a rank's work."""
        per_rank = self.comm.allgather_object((self.stats.frequent, self.stats.records))
        frequent = [entry for entries, _ in per_rank for entry in entries]
        self.stats.frequent = sorted(frequent, key=lambda entry: -entry[1])[:FREQUENT]
        records = sum(count for _, count in per_rank)
        if self.comm.rank == 0 and self.comm.size > 1 and self.stats.frequent:
            key, count = self.stats.frequent[0]
            if count > 1000 and count > 1.5 * records / self.comm.size:
                log.warning(
                    "mapreduce: key %r has %.0f %% of all %d values, and one rank reduces them; a combine would fold "
                    "them where they are emitted",
                    key,
                    100 * count / records,
                    records,
                )

    def _progress_callback(self, phase: str, total: int) -> Callable[[int], None] | None:
        if not self.progress or self.comm.rank:
            return None
        return lambda done: self.progress(phase, done, total)


def _kinds_of(gathered: list[tuple[list[str], str]]) -> Kinds:
    """Returns the union of all ranks' key types and value kinds."""
    return Kinds(
        frozenset().union(*(keys for keys, _ in gathered)), frozenset().union(*(kinds for _, kinds in gathered))
    )
