"""Draws a program: its steps, the modes around them, and the ways in which ranks wait."""

from . import collectives, composites, messages
from .operands import Dice, Operands
from .program import Part, Program, Setting, Step, block, groups
from .schedule import Event, draw_orders

SIZES = (2, 3, 4)
SETTINGS = [Setting(size, via, backend) for backend in ("pycoll", "switch") for size in SIZES for via in ("shm", "tcp")]

_TRACEABLE = {collectives.collective: 55, composites.functional: 8}
_STEPS = _TRACEABLE | {collectives.coalescing: 3, composites.autograd: 3, composites.objects: 2, composites.sparse: 2}
_STEPS |= {composites.data_parallel: 0.3}
_MESSAGES = {messages.message: 25, messages.batch: 4, messages.fan_in: 2, messages.object_message: 1}
_ALONE = {collectives.invalid: 2, composites.monitored_barrier: 1, composites.callback: 2, composites.redistribute: 1}

_MODES = {
    "torch.no_grad()": 4,
    "torch.inference_mode()": 6,
    "torch.autocast('cpu')": 2,
    "torch.device('cpu')": 1,
    "torch.device('meta')": 1,
    "dispatch_mode(log('{}'))": 3,
    "function_mode(log('{}'))": 2,
}
# These are not safe over Gloo while a call is pending, or while another thread has one of them.
_EXCLUSIVE_MODES = {"comm_debug_mode(log('{}'))": 3, "profiler(log('{}.profile'))": 1}
_TRACERS = {"make_fx": 10, "fake": 10, "meta": 10, "eager": 1, "aot_eager": 1}

_WAITS = {"W.wait()": 10, "W.wait(LONG)": 1, "W.wait(timeout=LONG)": 1, "spawn(W.wait)()": 2}
_PASSIVE_WAITS = {
    "poll(W.is_completed)": 3,
    "poll(W.get_future().done)": 1,
    "W.get_future().wait()": 3,
    "W.get_future().then(lambda future: future.value()).wait()": 2,
    "W.wait(), W.wait()": 1,
    "drop": 3,
}
_QUESTIONS = {
    "result": "result()",
    "future": "get_future().wait()",
    "completed": "is_completed()",
    "success": "is_success()",
    "exception": "exception()",
    "source": "_source_rank()",
    "timeout": "wait(LONG)",
}


def setting_of(index: int) -> Setting:
    return SETTINGS[index % len(SETTINGS)]


def draw_program(seed: int, index: int) -> Program:
    name, setting = f"{seed}:{index}", setting_of(index)
    dice, size = Dice(name), setting.size
    count = dice.weighted({1: 50, 2: 27, 3: 14, 4: 7, 8: 2})
    steps = [_draw_step(dice, number, setting, count) for number in range(count)]
    writers = [_Writer(dice, steps, rank) for rank in range(size)]
    for writer, order in zip(writers, draw_orders(dice, steps, size), strict=True):
        for event in order:
            writer.write(event)
    barriers = sorted({step.group for writer in writers for step in writer.dropped})
    return Program(name, steps, [w.source([g for g in barriers if w.rank in groups(size)[g]]) for w in writers])


def _draw_step(dice: Dice, number: int, setting: Setting, count: int) -> Step:
    group = dice.weighted({"world": 7, "twin": 1, "tail": 1, "ends": 1})
    step = Step(
        number, group, {rank: Part() for rank in groups(setting.size)[group]}, queue=(group,), traits={setting.backend}
    )
    draw = Operands(dice, step, alone=count == 1)
    kinds = _STEPS | _MESSAGES | (_ALONE if draw.alone else {})
    if draw.alone and group == "world":
        kinds[composites.new_group] = 0.5
    tracer = dice.weighted(_TRACERS) if draw.alone and dice.chance(0.06) else None
    if tracer:
        step.traits |= {"traced", tracer}
        kinds = _TRACEABLE | {messages.message: 8}
        draw.layouts, draw.kinds = ["plain"], ["meta" if tracer == "meta" else "tensor"]
    kind = dice.weighted({kind: weight for kind, weight in kinds.items() if draw.size > 1 or kind not in _MESSAGES})
    step.name = kind.__name__
    kind(draw)
    if (draw.dtype, draw.op) == ("bool", "SUM"):
        step.traits.add("bool")
    if tracer:
        _trace(dice, step, tracer)
    return step


def _trace(dice: Dice, step: Step, tracer: str) -> None:
    """All ranks take the same form, because the compiler replaces a blocking call by another collective."""
    n, blocking = step.number, dice.chance(0.7)
    for part in step.parts.values():
        lines = (blocking and part.blocking) or part.start + (part.wait or [f"r{n} = w{n}.wait()"])
        names = ", ".join(part.tensors)
        part.blocking = block(f"def f{n}({names})", [*lines, f"return r{n}"])
        part.blocking.append(f"r{n} = trace('{tracer}', log('c{n}.graph'), f{n}, [{names}])")
        part.start = []
        if tracer in ("fake", "meta"):
            part.reference = {name: spec.memory for name, spec in part.tensors.items()}


class _Writer:
    """Writes the source of one rank."""

    def __init__(self, dice: Dice, steps: list[Step], rank: int) -> None:
        self.dice, self.steps, self.rank = dice, steps, rank
        self.lines: list[str] = []
        self.dropped: list[Step] = []
        self.threaded: set[int] = set()
        for part in (step.parts[rank] for step in steps if rank in step.parts):
            self.lines += [f"{name} = tensor{(name, *spec)}" for name, spec in part.tensors.items()] + part.setup

    def write(self, event: Event) -> None:
        action, step = event
        part, n = step.parts[self.rank], step.number
        if action == "start":
            # A thread starts its call at any later time, so no other step may have to come after it.
            last = all(other.queue != step.queue for other in self.steps[n + 1 :])
            if last and len(part.blocking) == 1 and self.dice.chance(0.15):
                self.threaded.add(n)
                self.lines += block(f"def f{n}()", [*self._in_mode(event, part.blocking), f"return r{n}"])
                self.lines.append(f"join{n} = spawn(f{n})")
            else:
                self.lines += self._in_mode(event, part.start)
        elif n in self.threaded:
            self.lines += [f"r{n} = join{n}()", *self._check(step)]
        elif action == "call" and part.blocking:
            self.lines += self._in_mode(event, part.blocking) + self._check(step)
        else:
            self._wait(event, part.start if action == "call" else [])

    def _wait(self, event: Event, start: list[str]) -> None:
        step = event.step
        part, n = step.parts[self.rank], step.number
        way = self.dice.weighted(_WAITS if step.needs_wait else _WAITS | _PASSIVE_WAITS)
        if "is_completed" in way and part.calls_operator:
            way = "W.wait()"  # Over pycoll an operator's Work cannot be polled, which is a listed difference.
        if part.wait:
            self.lines += self._in_mode(event, start + part.wait) + self._check(step)
        elif way == "drop" and len(self.steps) > 1:
            self.lines += [*start, f"del w{n}"]
            self.dropped.append(step)
        else:
            target = f"v{n}" if way.startswith("W.get_future") else f"r{n}"
            wait = way.replace("drop", "W.wait()").replace("W", f"w{n}")
            self.lines += self._in_mode(event, [*start, f"{target} = {wait}"]) + self._check(step)
            if way not in _WAITS:  # Gloo completes the future before the Work, and polling hides an error.
                self.lines.append(f"w{n}.wait()")
            for name in self.dice.sample(list(_QUESTIONS), self.dice.pick(0, 1, 2)):
                # A second wait() for a message hangs in Gloo.
                if {"source": "recv" in part.start[0], "timeout": not step.needs_wait}.get(name, True):
                    self.lines.append(f"note('w{n}.{name}', lambda: w{n}.{_QUESTIONS[name]})")

    def _check(self, step: Step) -> list[str]:
        return [f"check({step.number})", *step.parts[self.rank].after]

    def _in_mode(self, event: Event, lines: list[str]) -> list[str]:
        action, step = event
        if step.traits & {"traced", "no modes"} or not self.dice.chance(0.25):
            return lines
        mode = self.dice.weighted(_MODES | (_EXCLUSIVE_MODES if action == "call" and len(self.steps) == 1 else {}))
        if "meta" in mode and not step.parts[self.rank].tensors:
            return lines
        if "autocast" in mode and any(spec.dtype == "float16" for spec in step.parts[self.rank].tensors.values()):
            mode = "torch.autocast('cpu', torch.float16)"  # Otherwise Gloo's thread fails to concatenate them.
        return block("with " + mode.format(f"c{step.number}.{action}"), lines)

    def source(self, barriers: list[str]) -> str:
        """A barrier of its group completes each call whose Work was dropped."""
        checks = [line for step in self.dropped for line in self._check(step)]
        return "\n".join(self.lines + [f"dist.barrier({group})" for group in barriers] + checks)
