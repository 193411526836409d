"""What can happen to a job, as a table. A kind draws the same faults for the same seed, whatever the job does."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from itertools import permutations

from .job import PAUSE, Job

Fault = Callable[[Job, random.Random], None]


def between(some: Collection[int], others: Collection[int]) -> list[tuple[int, int]]:
    """Both ways between each of some hosts and each of the others."""
    return [way for one in some for other in others for way in ((one, other), (other, one))]


def _hosts(job: Job, draw: random.Random) -> list[int]:
    return draw.sample(range(job.layout.hosts), job.layout.hosts)


# ---- Single faults


def kill(job: Job, draw: random.Random) -> None:
    job.kill(draw.choice(job.living))


def stop(job: Job, draw: random.Random) -> None:
    job.stop(draw.choice(job.living))


def isolate(job: Job, draw: random.Random) -> None:
    host, *others = _hosts(job, draw)
    job.cut(between([host], others))


def deafen(job: Job, draw: random.Random) -> None:
    host, *others = _hosts(job, draw)
    job.cut((other, host) for other in others)


def mute(job: Job, draw: random.Random) -> None:
    host, *others = _hosts(job, draw)
    job.cut((host, other) for other in others)


def cut_pairs(job: Job, draw: random.Random) -> None:
    """One or two pairs of hosts, one way or both."""
    pairs = [_hosts(job, draw)[:2] for _ in range(draw.randint(1, 2))]
    job.cut([way for one, other in pairs for way in between([one], [other])[: draw.randint(1, 2)]])


def halve(job: Job, draw: random.Random) -> None:
    """As evenly as the places of the ranks allow."""
    hosts = _hosts(job, draw)
    sides = [hosts[:count] for count in range(1, len(hosts))]
    side = min(sides, key=lambda side: abs(2 * sum(host in side for host in job.places) - len(job.places)))
    job.cut(between(side, hosts[len(side) :]))


def cut_all(job: Job, draw: random.Random) -> None:
    job.cut(permutations(range(job.layout.hosts), 2))


def reset(job: Job, draw: random.Random) -> None:
    for _ in range(draw.randint(1, 3)):
        job.reset(draw.randrange(job.layout.hosts))
        job.wait(draw.uniform(0, 0.1))


SILENCES = (stop, isolate, deafen, mute, cut_pairs, halve, cut_all)


def any_fault(job: Job, draw: random.Random) -> None:
    draw.choice((kill, kill, kill, reset, *SILENCES))(job, draw)


# ---- Faults that meet others


def with_late_survivor(job: Job, draw: random.Random) -> None:
    job.delay(draw.choice(job.living), job.layout.patience + draw.uniform(0.5, 3))
    job.wait(draw.uniform(0, PAUSE))
    draw.choice((kill, *SILENCES))(job, draw)


def in_recovery(job: Job, draw: random.Random) -> None:
    """The second fault comes when the first rank begins to shrink."""
    draw.choice((kill, kill, kill, *SILENCES))(job, draw)
    job.wait_for("recovers", job.layout.patience + 1)
    job.wait(draw.choice((0.005, 0.05, 0.3)) * draw.random())
    any_fault(job, draw)


def _in_next_grow(job: Job, draw: random.Random) -> None:
    """When a process has asked to join, in the grow() that admits it."""
    if job.wait_for("asks", 2):
        job.wait_for("grows", 1)
    job.wait(draw.choice((0.02, 0.08)) * draw.random())
    any_fault(job, draw)


def in_grow(job: Job, draw: random.Random) -> None:
    job.add(draw.randrange(job.layout.hosts))
    _in_next_grow(job, draw)


def in_rejoin(job: Job, draw: random.Random) -> None:
    draw.choice((stop, isolate, deafen, mute))(job, draw)
    job.quorum_goes_on()
    job.heal()
    _in_next_grow(job, draw)


def before_newcomer(job: Job, draw: random.Random) -> None:
    """The newcomer may reach all members, some or none, and a removed rank finds a job that has grown."""
    draw.choice((kill, *SILENCES))(job, draw)
    job.quorum_goes_on()
    job.add(draw.randrange(job.layout.hosts))
    job.wait(0.5)


KINDS: dict[str, Fault] = {
    "kill": kill,
    "stop": stop,
    "isolated-host": isolate,
    "deaf-host": deafen,
    "mute-host": mute,
    "pairs": cut_pairs,
    "halves": halve,
    "outage": cut_all,
    "reset": reset,
    "late-survivor": with_late_survivor,
    "in-recovery": in_recovery,
    "in-grow": in_grow,
    "in-rejoin": in_rejoin,
    "before-newcomer": before_newcomer,
}


def happen(fault: Fault, job: Job, draw: random.Random) -> None:
    """The fault at any moment of a step, and its end: early, after the quorum has gone on, or never."""
    healing = draw.choice(("early", "late", "late", "never"))
    share = draw.random()
    if draw.random() < 0.7:
        job.hurry()
        job.wait(draw.uniform(0, 0.02))
    else:
        job.wait(draw.uniform(0, PAUSE))
    fault(job, draw)
    if job.damage.whole:
        return
    if healing == "early":  # Before the patience ends, or about then.
        job.wait(1.3 * share * job.layout.patience)
    elif not job.quorum_goes_on():
        job.wait(job.layout.patience + 0.5 + 3 * share)
    else:
        job.wait(share)
        if healing == "never" and job.quorum_goes_on():
            return
    job.heal()
