"""Runs one rank's part of a program in one place, and records all that the caller can observe."""

import contextlib
import math
import time
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

import pycoll

from .draw import Array, Call, Program, draw_bytes, dtype_of
from .places import Host, device_of, span, view

Record = dict[tuple[int, int, str], Any]  # Its keys are the step, the call's number, and what was observed.


def perform(program: Program, place: Host, groups: Mapping[str, pycoll.Communicator]) -> Record:
    record: Record = {}
    feedbacks: dict[int, pycoll.Feedback] = {}
    kept = []  # No stream orders the reuse of symmetric memory, so it lives until the device has finished.
    for step in range(program.steps):
        runs = []
        for number, call in enumerate(program.calls):
            where = Host(place.library) if call.on_host else place
            seed = f"{program.name} {step} {number} {groups['world'].rank}"
            runs.append(_Run(call, where, groups[call.group], seed, feedbacks.get(number)))
        for number in program.starts:
            runs[number].start()
        for number in program.waits:
            runs[number].end()
        for number, run in enumerate(runs):
            record |= {(step, number, what): seen for what, seen in run.seen.items()}
            kept += run.memories
            if run.feedback is not None:
                feedbacks[number] = run.feedback
    place.finish()
    return record


class _Run:
    """One call in one step. It orders its streams exactly as far as docs/reference/gpu.md asks a user to."""

    def __init__(self, call: Call, place: Host, comm: pycoll.Communicator, seed: str, feedback: Any) -> None:
        self.call, self.place, self.comm, self.seed, self.feedback = call, place, comm, seed, feedback
        self.seen: dict[str, Any] = {}
        self.works: list[pycoll.Work] = []
        self.result: Any = None
        place.use(call.stream)
        itemsize = dtype_of(call.dtype).itemsize
        if call.symmetric:
            self.memories = [place.allocate_symmetric(comm, call.symmetric * itemsize) for _ in call.memories]
        else:
            self.memories = [place.allocate(count * itemsize) for count in call.memories]
        self.arguments = {name: self._argument(value) for name, value in call.arguments.items()}

    def _argument(self, value: Any) -> Any:
        if isinstance(value, list):
            return [self._argument(each) for each in value]
        return view(self.memories[value.memory], self.call.dtype, value) if isinstance(value, Array) else value

    def start(self) -> None:
        call, place = self.call, self.place
        place.use(call.stream, other_device=call.other_device)
        itemsize = dtype_of(call.dtype).itemsize
        inputs = [
            draw_bytes(f"{self.seed} {number}", span(memory)[1] // itemsize, call.dtype, call.data)
            for number, memory in enumerate(self.memories)
        ]
        if call.feedback:
            self.arguments["feedback"] = self.feedback = self.feedback or self._new_feedback()
        if call.late:
            place.pause()
        for memory, data in zip(self.memories, inputs, strict=True):
            place.write(memory, data)
        with self._noting_errors():
            if call.method == "messages":
                self._exchange(**self.arguments)
            elif call.wait:
                self.works.append(getattr(self.comm, call.method)(**self.arguments, wait=False))
            else:
                self.result = getattr(self.comm, call.method)(**self.arguments)
        self.seen["the device and stream stay at the call"] = place.is_unmoved()
        if not call.wait:
            self._observe()

    def _exchange(self, x: Any, to: int, out: Any, source: int, tag: int) -> None:
        sending = self.comm.send(x, to, tag=tag, wait=False)
        if self.call.wait:
            self.works += [sending, self.comm.recv(out, source, tag=tag, wait=False)]
        else:
            self.result = self.comm.recv(out, source, tag=tag)
            sending.wait()

    def _new_feedback(self) -> pycoll.Feedback:
        kind, x = self.call.feedback, self.arguments["x"]
        count = sum(math.prod(each.shape) for each in (x if isinstance(x, list) else [x]))
        if kind == "given":
            memory = self.place.allocate(4 * (count + 1))
            self.place.write(memory, draw_bytes(self.seed, count + 1, "float32", "normal"))
            return pycoll.Feedback(residual=view(memory, "float32", Array(0, 1, (count,))))
        if kind == "of another stream":
            with self.place.passing_stream():
                return pycoll.Feedback(x)
        return pycoll.Feedback(count if kind == "host" else x, dtype="bf16" if kind == "bf16" else "fp32")

    def end(self) -> None:
        call, place = self.call, self.place
        if not call.wait:
            return
        place.use(call.later_stream, other_device=call.other_device)
        for work in self.works:
            with self._noting_errors():
                deadline = time.monotonic() + self.comm.timeout
                while call.wait == "done" and not work.done():
                    assert time.monotonic() < deadline, "done() stays False"
                    time.sleep(0.001)
                work.synchronize() if call.wait == "synchronize" else work.wait()
                self.result = work.result()
        self.works.clear()
        self.seen["the device and stream stay at the wait"] = place.is_unmoved()
        if "error" in self.seen or call.method == "barrier":
            place.follow(call.stream)  # A call that was refused has ordered nothing.
        self._observe()

    @contextlib.contextmanager
    def _noting_errors(self) -> Iterator[None]:
        """Other errors leave the communicator unusable, and end the rank."""
        try:
            yield
        except (pycoll.InvalidArgument, pycoll.MismatchError) as error:
            self.seen["error"] = f"{type(error).__name__}: {error}"

    def _observe(self) -> None:
        """Reads all on the current stream, overwrites it at once, and drops it."""
        call, place, seen, result = self.call, self.place, self.seen, self.result
        given = [name for name in ("x", "out") if result is not None and result is self.arguments.get(name)]
        if result is None or given:
            seen["result"] = given
        else:
            is_there = device_of(result) == place.device
            seen["result"] = (tuple(result.shape), str(result.dtype), "in the place of x" if is_there else "elsewhere")
            seen["bytes of the result"] = place.read(result)
        if self.feedback is not None:
            seen["bytes of the residual"] = place.read(self.feedback.residual)
            seen |= {f"report of {name}": value for name, value in self.feedback.report.items()}
        for number in self._passed_memories():
            memory = self.memories[number]
            seen[f"bytes of memory {number}"] = place.read(memory)
            place.write(memory, np.full(span(memory)[1], 0xEE, np.uint8))
        # The libraries reuse memory in the order of the stream that allocated it.
        place.use(call.stream)
        if call.wait:
            place.follow(call.later_stream)
        self.memories, self.arguments, self.result = self.memories if call.symmetric else [], {}, None

    def _passed_memories(self) -> list[int]:
        """Those that the call has seen, and so ordered. A rank other than the root ignores `out`."""
        arguments = self.call.arguments
        is_root = arguments.get("root", self.comm.rank) == self.comm.rank
        names = ["x"] if self.call.method in ("reduce", "gather") and not is_root else ["x", "out"]
        values = [arguments[name] for name in names if arguments.get(name) is not None]
        return sorted({each.memory for value in values for each in (value if isinstance(value, list) else [value])})
