"""Diagnoses jobs that run slowly because of a straggler, a slow codec or a slow link.

Each of the three checks computes how much time its suspect has cost beyond what the median rank or link takes, and the
highest cost gives the verdict. The worst single delay is left out of a cost unless it is long, since any rank is
descheduled now and then.
"""

import statistics
from collections.abc import Iterator, Sequence

import numpy as np

from .events import EVENT, SEND, describe
from .report import Report
from .units import duration
from .verdict import Verdict, Views, by_group

# A reported cost has at least these nanoseconds, and this share of the examined time.
_MIN_COST, _MIN_COST_SHARE = 10_000_000, 0.1
_LONG_DELAY = 100_000_000  # nanoseconds: such a delay counts even if it occurred only once
_CODEC_FACTOR, _LINK_FACTOR = 2, 4  # times the median
_MIN_TRANSIT = 5_000_000  # nanoseconds

Finding = tuple[int, Verdict]  # with its cost


def slowdown_of(reports: Sequence[Report]) -> Verdict | None:
    findings: list[Finding] = []
    for views in by_group(reports).values():
        if len(views) > 1 and (table := _common_events(views)) is not None:
            least = max(_MIN_COST, _MIN_COST_SHARE * int(table["ended"][0, -1] - table["started"][0, 0]))
            findings += [
                *_find_straggler(views, table, least),
                *_find_slow_codec(views, table, least),
                *_find_slow_link(views, table),
            ]
    return max(findings)[1] if findings else None


def _common_events(views: Views) -> np.ndarray | None:
    """Returns the events of the collectives that are in every rank's report, indexed [rank, collective], or None."""
    parts = [group.events.tobytes() for _, group in views.values()]
    if not all(parts):
        return None
    events = np.frombuffer(b"".join(parts), EVENT)
    sequences = np.where(events["kind"] < SEND, events["sequence"], 0)
    starts = np.cumsum([0, *map(len, parts[:-1])]) // EVENT.itemsize
    last = np.maximum.reduceat(sequences, starts).min()
    first = np.minimum.reduceat(np.where(sequences, sequences, last + 1), starts).max()
    if first > last:
        return None
    return events.compress((sequences >= first) & (sequences <= last)).reshape(len(views), -1)


def _total_delay(losses: np.ndarray) -> np.ndarray:
    """Sums delays over the last axis, leaving out the worst one unless it is long."""
    worst = losses.max(-1)
    return losses.sum(-1) - worst * (worst < _LONG_DELAY)


def _median_high(values: np.ndarray) -> np.ndarray:
    """Returns the high median over ranks, which are the first axis."""
    return np.sort(values, 0)[len(values) // 2]


def _find_straggler(views: Views, table: np.ndarray, least: float) -> Iterator[Finding]:
    """Yields a Finding for the rank that most delays the collectives by arriving late, if it costs at least `least` ns.

    A late rank is recognized by waiting less than its peers. It is not blamed for being held up in the previous
    operation, or in another communicator.
    table: the result of _common_events().
    """
    late = _median_high(table["meet"]) - table["meet"]
    costs = _total_delay(late)
    costs -= np.sort(costs)[(len(costs) - 1) // 2].clip(0)  # ranks may take turns
    if costs.max() < least:
        return
    busy = np.array([_time_in_collectives(report, row) for (report, _), row in zip(views.values(), table, strict=True)])
    costs = np.minimum(costs, _median_high(busy) - busy)
    i = int(costs.argmax())
    if costs[i] < least:
        return
    rank, worst = list(views)[i], table[i, late[i].argmax()]
    times = late[i][late[i] >= late[i].max() / 4]
    sentence = (
        f"rank {rank} on {views[rank][0].host} is slow: it arrived late at {len(times)} of the last {table.shape[1]} "
        f"operations, by {duration(times.mean())} on average and {duration(times.max())} to {describe(worst)}"
    )
    yield int(costs[i]), Verdict("straggler", [rank], describe(worst), sentence)


def _time_in_collectives(report: Report, row: np.ndarray) -> int:
    """Returns the nanoseconds that a rank spent in collectives of any communicator, in the period that `row` spans.

    row: this rank's events in the table of _common_events().
    """
    period_start, period_end = row["started"][0], row["ended"][-1]
    total = 0
    for group in report.groups:
        events = group.events[group.events["kind"] < SEND]
        started, ended = events["started"], events["ended"]
        # A collective that overlaps earlier ones counts from their end.
        begins = np.maximum(started, np.append(0, ended)[:-1])
        spans = np.minimum(ended, period_end) - np.maximum(begins, period_start)
        total += int(spans.clip(0).sum())
    return total


def _find_slow_codec(views: Views, table: np.ndarray, least: float) -> Iterator[Finding]:
    spent = table["encode"] + table["decode"]
    if not spent.any():
        return
    usual = -_median_high(-spent)
    costs = _total_delay(spent - usual)
    i = int(costs.argmax())
    if costs[i] < max(least, (_CODEC_FACTOR - 1) * usual.sum()):
        return
    rank, worst, count = list(views)[i], table[i, (spent[i] - usual).argmax()], np.count_nonzero(spent[i])
    report, group = views[rank]
    sentence = (
        f"rank {rank} on {report.host} has a slow codec: {group.codecs[worst['codec']]} took "
        f"{duration(spent[i].sum() / count)} there and {duration(usual.sum() / count)} on the others, on average over "
        f"{count} operations such as {describe(worst)}"
    )
    yield int(costs[i]), Verdict("slow codec", [rank], describe(worst), sentence)


def _transit_times(views: Views, table: np.ndarray) -> dict[tuple[int, int], np.ndarray]:
    """Estimates each collective's network transit time, for each (sender, receiver) pair on different hosts.

    That is how long the receiver still waited after the sender had posted its last message. Both sides measure from
    when all ranks had arrived. -1 means that nothing was sent.
    """
    first, count = int(table["sequence"][0, 0]), table.shape[1]
    posted, received = {}, {}
    for rank, (report, group) in views.items():
        for sequence, _, met, ended, wait, peer, incoming in group.transfers.tolist():
            if not 0 <= sequence - first < count or peer not in views or views[peer][0].host == report.host:
                continue
            if incoming:
                received[peer, rank, sequence] = ended - met, wait
            else:
                posted[rank, peer, sequence] = ended - met
    transits: dict[tuple[int, int], np.ndarray] = {}
    for key in received.keys() & posted.keys():
        if key[:2] not in transits:
            transits[key[:2]] = np.full(count, -1)
        transits[key[:2]][key[2] - first] = max(min(received[key][0] - posted[key], received[key][1]), 0)
    return transits


def _find_slow_link(views: Views, table: np.ndarray) -> Iterator[Finding]:
    if len({report.host for report, _ in views.values()}) < 2 or len(transits := _transit_times(views, table)) < 2:
        return
    costs = {link: int(_total_delay(each.clip(0))) for link, each in transits.items()}
    sender, receiver = worst = max(costs, key=costs.__getitem__)
    usual = statistics.median_low(costs.values())
    long = transits[worst][transits[worst] >= max(_MIN_TRANSIT, transits[worst].max() / 4)]
    if not len(long) or _total_delay(long) < max(_MIN_COST, _LINK_FACTOR * usual):
        return
    # The culprit is the end with more of the delay; for a single link it is the receiver.
    odd = {link: cost for link, cost in costs.items() if cost > max(_LINK_FACTOR * usual, costs[worst] / 4)}
    culprit = max((receiver, sender), key=lambda rank: sum(cost for link, cost in odd.items() if rank in link))
    event = table[0, transits[worst].argmax()]
    typical = statistics.median_low(int(each[transits[worst].argmax()].clip(0)) for each in transits.values())
    sentence = (
        f"rank {culprit} on {views[culprit][0].host} has a slow link: what rank {sender} sent took "
        f"{duration(long.max())} to reach rank {receiver} in {describe(event)}, against {duration(typical)} on the "
        f"median link; {len(long)} of the last {table.shape[1]} operations were like that"
    )
    yield costs[worst] - usual, Verdict("slow link", [culprit], describe(event), sentence)
