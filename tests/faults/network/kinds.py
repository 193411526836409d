"""What can happen to a job, as a table. A kind draws the same faults for the same seed, whatever the job does."""

import random
from collections.abc import Callable, Collection
from functools import partial
from itertools import permutations
from typing import Literal

from support.namespaces import firewall

from .job import FULL_MESH, PAUSE, Job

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


def forget(policy: Literal["drop", "reset"], job: Job, draw: random.Random) -> None:
    job.forget(draw.randrange(job.layout.hosts), policy)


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


def kill_stopped(job: Job, draw: random.Random) -> None:
    """Before or after the others have removed it."""
    process = draw.choice(job.living)
    job.stop(process)
    job.wait(draw.uniform(0, 1.5 * job.layout.patience))
    job.kill(process)


def kill_majority(job: Job, draw: random.Random) -> None:
    """The survivors can continue only with proof of every death."""
    for process in draw.sample(job.living, len(job.living) // 2 + 1):
        job.kill(process)


def kill_disconnected(job: Job, draw: random.Random) -> None:
    """The FIN of the killed process may reach nobody."""
    draw.choice((isolate, reset, partial(forget, "drop")))(job, draw)
    job.wait(draw.choice((0.01, 1)) * draw.random())
    kill(job, draw)


def forget_closed_window(policy: Literal["drop", "reset"], job: Job, draw: random.Random) -> None:
    """The sender has nothing to retransmit, so only its window probes go unanswered."""
    hosts = _hosts(job, draw)[:2]
    job.close_window(job.places.index(hosts[0]), job.places.index(hosts[1]))
    job.forget(draw.choice(hosts), policy)
    job.wait(draw.random())
    job.release_messages()


def without_udp(job: Job, draw: random.Random) -> None:
    """For longer than the patience, and then perhaps another fault."""
    job.block_udp()
    job.wait(job.layout.patience + 0.5)
    if draw.random() < 0.7:
        (any_fault if job.layout.on_failure == "continue" else draw.choice((reset, *SILENCES)))(job, draw)


def in_membership_change(job: Job, draw: random.Random) -> None:
    draw.choice((with_late_survivor, in_recovery, in_grow, in_rejoin, before_newcomer))(job, draw)


def any_host(job: Job, draw: random.Random) -> None:
    draw.choice((isolate, isolate, isolate, deafen, mute, cut_all))(job, draw)


def rejecting(policy: firewall.Policy, fault: Fault, job: Job, draw: random.Random) -> None:
    job.policy = policy
    fault(job, draw)


def before_messages(fault: Fault, job: Job, draw: random.Random) -> None:
    """Each rank sends at a distance that is no power of two, so in a large job it has to connect during the fault."""
    size = len(job.places)
    unconnected = [each for each in range(1, size) if each.bit_count() > 1 and (size - each).bit_count() > 1]
    distance = draw.choice(unconnected or [1])
    job.hold_messages({rank: (rank + distance) % size for rank in range(size)})
    fault(job, draw)
    job.release_messages()


_OUTAGES: dict[str, Fault] = {
    "stop": stop,
    "isolated-host": isolate,
    "deaf-host": deafen,
    "mute-host": mute,
    "pairs": cut_pairs,
    "halves": halve,
    "outage": cut_all,
    "reset": reset,
    "no-udp": without_udp,
    "forgotten": partial(forget, "drop"),
    "rst-forgotten": partial(forget, "reset"),
    "rst-host": partial(rejecting, "reset", any_host),
    "rst-halves": partial(rejecting, "reset", halve),
    "rst-pairs": partial(rejecting, "reset", cut_pairs),
    "icmp-host": partial(rejecting, "icmp", any_host),
    "icmp-halves": partial(rejecting, "icmp", halve),
    "icmp-pairs": partial(rejecting, "icmp", cut_pairs),
}
# A default job must survive these too.
HEALING: dict[str, Fault] = {
    **_OUTAGES,
    "closed-window": partial(forget_closed_window, "drop"),
    "rst-closed-window": partial(forget_closed_window, "reset"),
}
KINDS: dict[str, Fault] = {
    **HEALING,
    "kill": kill,
    "kill-stopped": kill_stopped,
    "kill-majority": kill_majority,
    "kill-disconnected": kill_disconnected,
    "late-survivor": with_late_survivor,
    "in-recovery": in_recovery,
    "in-grow": in_grow,
    "in-rejoin": in_rejoin,
    "before-newcomer": before_newcomer,
    "rst-membership": partial(rejecting, "reset", in_membership_change),
    "icmp-membership": partial(rejecting, "icmp", in_membership_change),
}
NEED_NFT = [name for name in KINDS if name.startswith(("rst-", "icmp-"))]


def happen(name: str, job: Job, draw: random.Random) -> None:
    """The fault at any moment of a step, and its end: early, after the quorum has gone on, or never."""
    healing = draw.choice(("early", "late", "late", "never"))
    share = draw.random()
    fault = KINDS[name]
    if job.layout.on_failure == "raise" and name in _OUTAGES and (len(job.places) > FULL_MESH or draw.random() < 0.5):
        fault = partial(before_messages, fault)
    elif draw.random() < 0.7:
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
