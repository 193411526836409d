"""Draws a program from its seed, and runs one rank's part of it.

The steps of all ranks stand in one order, in which each receive follows its send. If no send ever waited, the ranks
could take them in that order.
"""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np

WAYS = "blocks", "waits", "polls", "on a thread", "waits at the end"
STRIDE = 4093  # Every page of a payload is compared.


@dataclass(frozen=True)
class Message:
    number: int
    group: int
    source: int
    target: int
    tag: int
    size: int


def draw(seed, ranks):
    """Each step is (kind, way, what): a send, recv or any of a Message, or a barrier or sum in a group."""
    dice, steps, sent = random.Random(seed), [], []
    root, left = dice.randrange(ranks), dice.randint(3, 14)
    while left or sent:
        if dice.random() < 0.12:
            steps.append((dice.choice(["barrier", "sum"]), dice.choice(WAYS[:4]), dice.randrange(2)))
        elif left and (not sent or dice.random() < 0.7):
            left -= 1
            target = root if dice.random() < 0.4 else dice.randrange(ranks)
            source = (target + dice.randrange(1, ranks)) % ranks
            size = min(int(2 ** dice.uniform(*dice.choice([(0, 19), (17, 26.5)]))), 64 << 20)
            message = Message(left, int(dice.random() < 0.25), source, target, dice.choice([0, left + 1]), size)
            sent.append(message)
            steps.append(("send", dice.choice(WAYS[:1] * 3 + WAYS), message))
        else:
            chosen = dice.choice(sent)
            message = next(each for each in sent if channel(each) == channel(chosen))
            sent.remove(message)
            # Only tag 0 has several senders.
            steps.append(("any" if message.tag and dice.random() < 0.5 else "recv", dice.choice(WAYS), message))
    return steps


def channel(message):
    return message.group, message.source, message.target, message.tag


def run(world, seed):
    """Returns the seconds of this rank's longest send, and the times at which its steps ended."""
    pending, expected, longest, ends = [], [], 0.0, []

    def call(way, function, *arguments, **options):
        if way == "on a thread":
            with ThreadPoolExecutor(1) as pool:
                pool.submit(call, "blocks", function, *arguments, **options).result()
        elif way == "blocks" and all(each is not None for each in arguments):
            function(*arguments, **options)
        else:
            work = function(*arguments, **options, wait=False)
            while way == "polls" and not work.done():
                time.sleep(0.005)
            pending.append(work) if way == "waits at the end" else work.wait()

    # New groups have learnt nothing from earlier programs.
    with world.dup() as first, world.dup() as second:
        groups = first, second
        ends.append(time.monotonic())
        for kind, way, what in draw(seed, world.size):
            if kind == "barrier":
                call(way, groups[what].barrier)
            elif kind == "sum":
                call(way, groups[what].allreduce, x := np.full(50_000, world.rank))
                expected.append((x, sum(range(world.size))))
            elif kind == "send" and what.source == world.rank:
                x, begin = np.full(what.size, what.number + 1, np.uint8), time.monotonic()
                call(way, groups[what.group].send, x, what.target, tag=what.tag)
                longest = max(longest, time.monotonic() - begin)
                if way != "waits at the end":
                    x[::-STRIDE] = 0
            elif kind != "send" and what.target == world.rank:
                x = np.zeros(what.size, np.uint8)
                call(way, groups[what.group].recv, x, what.source if kind == "recv" else None, tag=what.tag)
                expected.append((x, what.number + 1))
            ends.append(time.monotonic())
        for work in pending:
            work.wait()
            ends.append(time.monotonic())
    assert all((x[::-STRIDE] == value).all() for x, value in expected), f"program {seed} received wrong data"
    return longest, ends
