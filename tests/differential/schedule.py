"""Draws each rank's order of starts and waits, among the orders that cannot deadlock over Gloo.

In Gloo a start never blocks, and a wait returns at the latest when all ranks of the step have started it.
"""

from typing import NamedTuple

from .operands import Dice
from .program import Step


class Event(NamedTuple):
    action: str  # It is "start", "wait", or "call" for both at once.
    step: Step


def draw_orders(dice: Dice, steps: list[Step], size: int) -> list[list[Event]]:
    asynchronous = dice.pick(0.1, 0.6, 0.6, 1)
    for _ in range(5):
        orders = [_with_waits(dice, _shuffled(dice, steps), rank, asynchronous) for rank in range(size)]
        if finishes(orders):
            return orders
    # No deadlock is possible if all ranks start the steps in one order.
    return [_with_waits(dice, steps, rank, asynchronous) for rank in range(size)]


def _shuffled(dice: Dice, steps: list[Step]) -> list[Step]:
    queues = {step.queue: iter([other for other in steps if other.queue == step.queue]) for step in steps}
    return [next(queues[step.queue]) for step in dice.sample(steps, len(steps))]


def _with_waits(dice: Dice, steps: list[Step], rank: int, asynchronous: float) -> list[Event]:
    events: list[Event] = []
    for step in reversed(steps):
        if part := step.parts.get(rank):
            split = part.start and dice.chance(asynchronous)
            if split:
                events.insert(dice.pick(len(events), dice.randint(0, len(events))), Event("wait", step))
            events.insert(0, Event("start" if split else "call", step))
    return events


def finishes(orders: list[list[Event]]) -> bool:
    left, started = [list(order) for order in orders], set()
    while True:
        before = len(started), sum(map(len, left))
        for rank, events in enumerate(left):
            if events:
                action, step = events[0]
                started.add((rank, step.number))
                if action == "start" or all((peer, step.number) in started for peer in step.parts):
                    del events[0]
        if before == (len(started), sum(map(len, left))):
            return not any(left)
