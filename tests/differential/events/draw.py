"""Draws a program's scenes. Those that make groups cost more than the others, and those that end ranks cost most."""

from ..draw import setting_of
from ..operands import Dice
from ..program import block
from . import endings, groups, messages, signals
from .script import Program, Script

SCENES = {
    messages.late_messages: 16,
    messages.order_of_arrival: 14,
    messages.posted_for_any_source: 6,
    messages.threads: 10,
    messages.many_posted: 2,
    messages.older_than_the_timeout: 2,
    messages.timeout: 1,
    messages.far_ahead: 0.5,
    signals.handler_uses_the_group: 16,
    signals.handler_destroys_the_group: 3,
    signals.handler_raises: 3,
    groups.remake: 2,
    groups.use_after_destroy: 2,
    groups.wait_after_destroy: 2,
    groups.model_after_destroy: 0.5,
    groups.destroy_with_open_messages: 2,
    groups.destroy_under_a_listener: 1,
    groups.peer_lets_go: 1,
    groups.subgroup: 1,
    groups.busy_store: 1,
    groups.lazy_connections: 0.5,
}
# These are percentages of the programs.
ENDINGS = {
    endings.lost_peer: 1.5,
    endings.exit_handlers: 0.4,
    endings.exit_with_open_messages: 0.2,
    endings.preemption: 0.3,
}


def draw_program(seed: int, index: int) -> Program:
    name, setting = f"e{seed}:{index}", setting_of(index)
    s = Script(Dice(name), setting)
    scenes = [s.dice.weighted(SCENES) for _ in range(s.dice.weighted({1: 65, 2: 28, 3: 7}))]
    sources = s.empty()
    for scene in scenes:  # Each is a function, so that what it holds is freed at its end.
        s.scene, s.lines = scene.__name__, s.empty()
        scene(s)
        for source, lines in zip(sources, s.lines, strict=True):
            source += [*block(f"def {s.scene}()", lines), f"{s.scene}()"]
    s.lines = sources
    if ending := s.dice.weighted(ENDINGS | {None: 100 - sum(ENDINGS.values())}):
        scenes.append(ending)
        s.scene = ending.__name__
        ending(s)
    return Program(name, [scene.__name__ for scene in scenes], ["\n".join(lines) for lines in s.lines], s.exit_codes)
