"""Times and checks the collectives that collectives.py declares.

pycoll and the library that it is compared with run in the same processes, in turn: pycoll, mpi4py, pycoll, ..., so that
both see the same load on the machine. timing.py says what a sample is.

Columns, named as in nccl-tests:
    size     bytes of the larger of a rank's two arrays      time     us, median over rounds of each round's median
    count    elements in it                                  algbw    size / time, GB/s
    type     element type                                    busbw    algbw x the collective's factor
    redop    reduction                                       #wrong   elements of all ranks that are off by more than
    p50 p99  us, of all samples                                       rounding explains; "-" if not checked
    wire     bytes that a rank sends in one call (most over ranks), read from peers' memory in place included
    error    largest |result - float64 oracle|               mpi4py   its time, us
    ratio    mpi4py's time / pycoll's, median over rounds: above 1, pycoll is faster
    relerr   with a codec, |result - oracle| / |oracle| in the Euclidean norm

The oracle does not communicate: every rank's input is a function of (rank, index), so each rank knows all of them.

--json FILE writes (version 1; numbers are null where something was not measured):
    {"schema": "pycoll-bench/1",
     "environment": {"machine", "cores", "python", "numpy", "pycoll", "simd", "compiler", "mpi", "mpi4py", "ranks",
                     "transport", "time" (UTC, ISO 8601), "hosts" (of each rank), "mpi_network"},
     "settings": {the command line's, with defaults},
     "results": [{"collective", "bytes", "count", "dtype", "op", "placement", "batch" (calls a sample), "samples",
                  "rounds", "time_us", "algbw_gbs", "busbw_gbs", "p50_us", "p99_us", "wire_bytes",
                  "wrong", "checked" (elements, over all ranks), "max_error", "relative_error" (with a codec),
                  "peer": null | {"name", "time_us", "p50_us", "p99_us", "wrong", "max_error", "ratio"}}]}
"""

import argparse
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from operator import setitem
from typing import Any

import numpy as np

from ...codec import parse
from ...comm import Communicator
from ...errors import InvalidArgument
from .case import CHECK_CHUNK, IN_PLACE, OUT_OF_PLACE, Case, Collective, check, fill
from .codec_check import check_compressed
from .memory import Memory
from .timing import Timer


@dataclass
class Contestant:
    timer: Timer
    source: Any  # the input
    verdict: dict[str, Any]


@dataclass
class Bench:
    comm: Communicator
    collective: Collective
    arguments: argparse.Namespace
    memory: Memory
    peer: Any  # mpi4py's communicator, or None

    @property
    def placements(self) -> list[str]:
        """The placements that are measured at each size, out of place first."""
        asked = self.arguments.placement
        return [p for p in (OUT_OF_PLACE, IN_PLACE) if p in self.collective.placements and asked in (p, "both")]

    def measure(self, size: int, placement: str) -> dict[str, Any]:
        collective, arguments = self.collective, self.arguments
        itemsize = 2 if arguments.dtype == "bfloat16" else np.dtype(arguments.dtype).itemsize
        case = self._make_case(max(1, size // itemsize) if collective.has_data else 0, placement)
        contestants = [self._make_contestant(case, collective.pycoll, *self.memory.arrays(case, collective))]
        if self.peer is not None:
            arrays = self.memory.arrays_for_mpi(case, collective)
            contestants.append(self._make_contestant(replace(case, options={}), collective.mpi, *arrays))
        ours = contestants[0].timer
        wire = self._measure_wire_bytes(ours)
        for contestant in contestants:
            contestant.timer.calibrate(arguments)
        for _ in range(arguments.rounds):
            for contestant in contestants:
                if contestant.source is not None and len(contestant.source) <= CHECK_CHUNK:
                    fill(case, contestant.source)  # Otherwise sums in place would grow without bound.
                contestant.timer.run_round()

        times = _times_per_message(ours, collective.messages(case))
        bandwidth = case.count * itemsize / times["time_us"] / 1e3
        result = {
            "collective": collective.name,
            "bytes": case.count * itemsize,
            "count": case.count,
            "dtype": arguments.dtype,
            "op": arguments.op if collective.reduces else None,
            "placement": placement,
            "batch": ours.batch,
            "samples": ours.samples * len(ours.rounds),
            "rounds": len(ours.rounds),
            **times,
            "algbw_gbs": bandwidth,
            "busbw_gbs": bandwidth * collective.busbw(case.size),
            "wire_bytes": wire,
            **contestants[0].verdict,
            "peer": None,
        }
        if self.peer is not None:
            theirs, verdict = contestants[1].timer, contestants[1].verdict
            ratios = [np.median(b) / np.median(a) for a, b in zip(ours.rounds, theirs.rounds, strict=True)]
            result["peer"] = {
                "name": "mpi4py",
                **_times_per_message(theirs, collective.messages(case)),
                "wrong": verdict["wrong"],
                "max_error": verdict["max_error"],
                "ratio": float(np.median(ratios)),
            }
        return result

    def _make_case(self, count: int, placement: str) -> Case:
        arguments, ranks = self.arguments, self.comm.size
        if self.collective.per_rank:
            count = max(1, count // ranks) * ranks
        options = {"algo": arguments.algo} if arguments.algo else {}
        if arguments.codec:
            options["codec"] = parse(arguments.codec)
        case = Case(self.comm, self.peer, count, arguments.dtype, arguments.op, options)
        return replace(case, root=arguments.root or 0, placement=placement, window=arguments.window or 1)

    def _make_contestant(
        self, case: Case, declare: Callable[..., Callable[[], Any]], send: Any, recv: Any
    ) -> Contestant:
        timer = Timer(self.comm, declare(case, send, recv), self.memory.synchronize)
        if "codec" in case.options and case.placement == IN_PLACE:
            # A codec's speed depends on the values, and repeated sums in place soon become infinite.
            original = send.copy() if isinstance(send, np.ndarray) else send.clone()
            timer.reset = partial(setitem, send, slice(None), original)
        return Contestant(timer, send, self._check_first_call(case, timer.call, send, send if recv is None else recv))

    def _check_first_call(self, case: Case, call: Callable[[], Any], send: Any, result: Any) -> dict[str, Any]:
        """Calls the collective and verifies its result, unless --no-check is set or there is no data.

        Returns "wrong" and "checked" (numbers of elements), "max_error" and "relative_error", each over all ranks, or
        None where not measured.
        """
        relative = None
        if self.arguments.no_check or not self.collective.has_data:
            call()
            return dict.fromkeys(("wrong", "checked", "max_error", "relative_error"))
        if "codec" in case.options:
            wrong, checked, error, relative = check_compressed(case, self.collective, call, send, result)
        else:
            call()
            wrong, checked, error = check(case, self.collective, result)
        totals = np.array([wrong, checked], np.int64)
        self.comm.allreduce(totals)
        wrong, checked = totals.tolist()
        return {
            "wrong": wrong,
            "checked": checked,
            "max_error": self._max_over_ranks(error),
            "relative_error": relative,
        }

    def _measure_wire_bytes(self, timer: Timer) -> int:
        calls = 3
        before = self.comm.stats()["wire_bytes"]
        for _ in range(calls):
            timer.call_untimed()
        self._check_algorithm()
        return int(self._max_over_ranks((self.comm.stats()["wire_bytes"] - before) / calls))

    def _check_algorithm(self) -> None:
        """Raises InvalidArgument if --algo fell back to another algorithm, whose times would be mislabelled."""
        if (named := self.arguments.algo) not in (None, "auto"):
            calls = [event for event in self.comm.events() if event["operation"] == self.collective.name]
            if calls and (ran := calls[-1]["algorithm"]) != named:
                raise InvalidArgument(f"--algo {named} does not apply to these ranks and this size; {ran} would run")

    def _max_over_ranks(self, value: float) -> float:
        worst = np.array([value], np.float64)
        self.comm.allreduce(worst, op="max")
        return float(worst[0])


def _times_per_message(timer: Timer, messages: int) -> dict[str, float]:
    times = {"time_us": timer.time, "p50_us": timer.percentile(50), "p99_us": timer.percentile(99)}
    return {name: us / messages for name, us in times.items()}
