"""Scenes in which a signal's handler uses or destroys the group.

Gloo runs a handler only outside its waits, and pycoll also inside them. The signal may even come before the call. So
the peers serve the call and the handler in either order.
"""

from ..program import block
from .exchanges import exchange, message, messages, started, started_collective
from .script import Code, Script

_CALLS = "blocking", "blocking", "started", "message"
_PAUSES = {0: 1, 0.003: 1, 0.15: 3}  # A blocking call of pycoll runs handlers after about 0.13 s.


def deliver(s: Script, target: int, name: str, call: Code) -> Code:
    """The signal comes from a peer for which the call waits, or at a drawn place in the call's Python code."""
    call = [list(lines) for lines in call]
    if s.dice.chance(0.5):
        call[target] = block(f"with signal_at({s.dice.randrange(s.dice.pick(20, 80))}, {name})", call[target])
        return call
    peer = s.dice.choice([rank for rank in s.others(target) if call[rank]])
    call[target].insert(0, f"tell({peer})")
    kill = [f"pid = hear({target})", "sleep(0.001)", f"os.kill(pid, {name})", f"sleep({s.dice.weighted(_PAUSES)})"]
    call[peer][:0] = kill
    return call


def _interrupted(s: Script, target: int, kind: str) -> tuple[Code, bool]:
    """Returns the call, and whether it has its place among the collectives before the signal can come."""
    if kind == "started":
        start, end = started(s)
        s.add(start)
        return end, True
    if kind == "message":
        return message(s, *s.shuffled([target, s.dice.choice(s.others(target))])), True
    call = s.dice.pick(f"dist.all_reduce(x := data({s.length()}, rank), group=g)", "x = dist.barrier(g)")
    return [[call, s.note("x")]] * s.size, False


def _handle(s: Script, target: int, call: Code, handler: Code, peers: str) -> None:
    name = f"signal.{s.dice.pick('SIGTERM', 'SIGINT', 'SIGALRM')}"
    s.define("handler", handler)
    s.on(target, f"handled = handle({name}, handler)")
    for rank in s.others(target):
        s.on(rank, f"handled = {peers}")
    s.add(deliver(s, target, name, call))
    s.on_all("handled()")


def handler_uses_the_group(s: Script) -> None:
    s.take_world()
    target = s.dice.choice(s.ranks)
    call, is_ordered = _interrupted(s, target, s.dice.choice(_CALLS))
    if is_ordered or s.dice.chance(0.4):
        _handle(s, target, call, exchange(s) if is_ordered else messages(s), "spawn(handler)")
    else:  # Two equal collectives match in either order.
        _handle(s, target, call, [[call[0][0], s.note("x")]] * s.size, "handler")
    s.add(exchange(s))


def handler_destroys_the_group(s: Script) -> None:
    target, kind = s.dice.choice(s.ranks), s.dice.choice(_CALLS)
    # For a message, torch compares the group with the default one and then looks that up, which may be gone by then.
    s.make_group() if kind == "message" else s.take_group_to_destroy()
    call, _ = _interrupted(s, target, kind)
    _handle(s, target, call, [[s.destroy()]] * s.size, "handler")
    s.restore_world()


def handler_raises(s: Script) -> None:
    """The program catches the exception, and waits again for the collective that was pending."""
    s.take_world()
    target, (start, end) = s.dice.choice(s.ranks), started_collective(s)
    s.add(start)
    s.on(target, "before = signal.signal(signal.SIGINT, signal.default_int_handler)")
    waits = deliver(s, target, "signal.SIGINT", [lines[:1] for lines in end])
    waits[target] = block("try", [*waits[target], "while True: sleep(0.001)"])
    waits[target] += block("except KeyboardInterrupt", ["signal.signal(signal.SIGINT, before)"])
    s.add(waits)
    s.add(end)
    s.add(exchange(s))
