"""Scenes in which the processes end. They come last, and the next program needs new ranks."""

import signal

from ..program import block
from .exchanges import exchange, irecv, isend, message, open_messages
from .script import Script
from .signals import deliver

_ABRUPT = {"os._exit(0)": 0, "os._exit(5)": 5, "os.kill(os.getpid(), signal.SIGKILL)": -signal.SIGKILL}
_ORDERLY = {"pass": 0, "sys.exit(3)": 3, "raise Planned": 1}
_AT_EXIT = ["atexit.register({})", "before_import.append({})", "after_main_thread({})"]


def exit_handlers(s: Script) -> None:
    """The group works until the interpreter ends, whichever handler runs first."""
    s.take_world()
    if s.dice.chance(0.3):
        s.add(open_messages(s))
    destroyed = s.dice.pick("never", "before", "inside")
    last = ["meet()", *[s.destroy()] * (destroyed == "inside"), s.note("True", "handler ended")]
    s.define("handler", [lines + last for lines in exchange(s)])
    # To end an interpreter with torch takes half a second, so most ranks just call their handler.
    orderly, s.exit_codes = s.dice.sample(s.ranks, s.dice.pick(1, 1, 1, 2)), [0] * s.size
    for rank in s.ranks:
        s.on(rank, *[s.destroy()] * (destroyed == "before"))
        if rank in orderly:
            end, s.exit_codes[rank] = s.dice.choice(list(_ORDERLY.items()))
            s.on(rank, s.dice.choice(_AT_EXIT).format("handler"), end)
        else:
            s.on(rank, "handler()", "os._exit(0)")


def exit_with_open_messages(s: Script) -> None:
    """One rank's interpreter ends while its peers stay and never match its messages."""
    s.take_world()
    leaver, end = s.dice.choice(s.ranks), s.dice.choice(list(_ORDERLY))
    s.add(open_messages(s))
    s.on_all("meet()")
    s.on(leaver, *s.dice.pick([], [s.destroy()]), end)
    for rank in s.others(leaver):
        s.on(rank, f"await_end({leaver})", s.destroy(), "os._exit(0)")
    s.exit_codes = [_ORDERLY[end] * (rank == leaver) for rank in s.ranks]


def preemption(s: Script) -> None:
    """A handler destroys the group and leaves. It is open whether the peers' call still succeeds."""
    s.take_world()
    target, call = s.dice.choice(s.ranks), f"dist.all_reduce(data({s.length()}, rank), group=g)"
    last_sum = [call] * s.dice.chance(0.5)
    s.on(target, *block("def leave(*_)", [*last_sum, s.destroy(), s.note("True", "destroyed"), "sys.exit(7)"]))
    s.on(target, "signal.signal(signal.SIGTERM, leave)")
    s.on_all("meet()")
    calls = [[call] if rank == target else [f"attempt(lambda: {call})"] * (1 + len(last_sum)) for rank in s.ranks]
    s.add(deliver(s, target, "signal.SIGTERM", calls))
    s.on(target, "while True: sleep(0.001)")
    for rank in s.others(target):
        s.on(rank, s.destroy(), "os._exit(0)")
    s.exit_codes = [7 * (rank == target) for rank in s.ranks]


def lost_peer(s: Script) -> None:
    """What needs the lost rank fails, and the messages between the others go on."""
    s.take_world()
    lost, end = s.dice.choice(s.ranks), s.dice.choice(list(_ABRUPT))
    survivors = s.shuffled(s.others(lost))
    s.on_all("meet()")
    if s.dice.chance(0.3):  # A send that has returned is delivered, although its sender ends at once.
        tag, n = s.tag(), s.dice.pick(1, 1000)
        s.on(lost, f"dist.send(data({n}, {tag}), {survivors[0]}, tag={tag})")
        s.on(survivors[0], s.note(f"attempt(lambda: (dist.recv(x := torch.zeros({n}), {lost}, tag={tag}), x))", "last"))
    s.on(lost, f"sleep({s.dice.pick(0, 0.005)})", end)
    for rank in survivors:
        s.on(rank, *s.dice.pick([], [f"await_end({lost})"]))
        if s.dice.chance(0.5):
            what, call = s.dice.pick(("receive", irecv), ("receive", irecv), ("unmatched send", isend))
            s.on(rank, s.note(f"attempt(lambda: {call('torch.ones(4)', lost, s.tag())}.wait())", what))
    for _ in range(s.dice.pick(1, 3) if s.size > 2 else 0):
        pair, name = s.dice.sample(survivors, 2), f"f{s.number()}"
        code = message(s, *pair)
        for rank in pair:
            lines = [line for line in code[rank] if not line.startswith("note")]
            result = f"return {lines[0].split()[0]}" if rank == pair[1] else "return None"
            s.on(rank, *block(f"def {name}()", [*lines, result]), s.note(f"attempt({name})", "between survivors"))
    # A rank that Gloo's collective fails on tells nobody, so its peers notice only when it ends.
    last = [s.note("attempt(lambda: dist.all_reduce(torch.ones(64)))", "collective")] * s.dice.chance(0.4)
    for rank in survivors:
        s.on(rank, f"meet({sorted(survivors)})", *last, s.destroy(), "os._exit(0)")
    s.exit_codes = [_ABRUPT[end] * (rank == lost) for rank in s.ranks]
