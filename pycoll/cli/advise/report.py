"""Builds the report of `pycoll advise`: a row for each codec and local method, and a recommendation."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from ...codec import Codec, TopK, parse
from ...training.gradients.auto.candidates import (
    EXTRA_STEPS,
    FACTORED,
    NONE,
    WORTHWHILE,
    advice_for_local_steps,
    best_of,
    cost_of,
    extra_steps_on,
    factors_suit,
    local_gain,
)
from ..table import table
from .cost import Bucket, Cost, Group, Speed, compressed, crossing, dense, exposed, in_small_buckets, is_replayed, total
from .evidence import TOLERANCE, Benchmark, Result, keeps_quality

DENSE, HALVES = "dense fp32", "dense bf16"
SLOWEST, FASTEST = 1e2, 1e13  # the range of bytes per second in which a break-even is searched
MIN_LOCAL_SPEEDUP = 1.1  # A local method is recommended only if it is this many times as fast.
CANDIDATES = {parse(name): name for name in EXTRA_STEPS | FACTORED}


class Row(NamedTuple):
    """The predicted communication of one step with one codec or method.

    seconds: the total time, in which the times `wire` and `kernels` may overlap.
    bytes: the bytes that each rank sends.
    ratio: how many times fewer bytes that is than with dense float32.
    pays_below: the bandwidth in bytes per second below which the codec saves time; inf if always, and 0 if never.
    exposed: the seconds that compute does not hide.
    price: the loss of quality against dense training in per cent, or None if not measured.
    algorithm: the allreduce algorithm that pycoll chooses for the largest bucket.
    """

    name: str
    seconds: float
    wire: float
    kernels: float
    bytes: float
    ratio: float
    pays_below: float | None
    exposed: float
    measured: float | None = None
    price: float | None = None
    algorithm: str = ""


class Training(NamedTuple):
    """The inputs of a prediction that do not depend on the number of ranks.

    add: seconds to add one float32.
    compute: seconds of computation per step.
    allows_local: whether a local-update method such as DiLoCo may be recommended. Such a method replaces the optimizer,
        so the user must have asked for it with --methods.
    """

    buckets: Sequence[Bucket]
    codecs: Mapping[str, Codec]
    methods: Sequence[Result]
    speed_of: Mapping[Codec, Speed]
    add: float
    compute: float
    benchmark: Benchmark
    allows_local: bool = True

    @property
    def speeds(self) -> dict[str, Speed]:
        return {name: self.speed_of[codec] for name, codec in self.codecs.items()}

    def step(self, row: Row) -> float:
        return self.compute + row.exposed

    def efficiency(self, row: Row) -> float:
        """Returns the weak-scaling efficiency, where each rank computes as much as a single one would."""
        return self.compute / self.step(row)


def rows_of(training: Training, group: Group) -> list[Row]:
    """Returns the predictions for dense fp32, dense bf16 and each codec, without break-even bandwidths."""
    buckets, codecs, _, speeds, add, compute, benchmark, _ = training
    over_a_link, full = replace(group, memory=0), dense_bytes(buckets, group)

    def row(name: str, cost: Callable[..., Cost]) -> Row:
        costs = {bucket: cost(bucket, group=group) for bucket in dict.fromkeys(buckets)}
        sum = total(buckets, costs.__getitem__)
        seconds = [costs[bucket].seconds for bucket in buckets]
        latency = 0.0 if group.memory else dense(1, group, add).seconds
        if name in codecs and not group.memory and not codecs[name].is_sparse:
            seconds = in_small_buckets(buckets, seconds, group, latency)
        exposed_seconds = min(exposed(seconds, compute, latency), sum.seconds)
        sent = total(buckets, partial(cost, group=over_a_link)).bytes if group.memory else sum.bytes
        ratio, algorithm = full / sent if sent else 1.0, costs[max(costs, key=lambda bucket: bucket.count)].algorithm
        return Row(
            name, sum.seconds, sum.wire, sum.kernels, sum.bytes, ratio, None, exposed_seconds, algorithm=algorithm
        )

    rows = [
        row(DENSE, lambda b, group: dense(b.count, group, add)),
        row(HALVES, lambda b, group: dense(b.count, group, add, 2)),
    ]
    for name, codec in codecs.items():
        price = benchmark.result(benchmark.name_of(codec)).price
        rows.append(row(name, partial(compressed, codec, speed=speeds[codec], add=add))._replace(price=price))
    return rows


def with_break_evens(training: Training, rows: Sequence[Row], group: Group) -> list[Row]:
    buckets, codecs, speeds, add = training.buckets, training.codecs, training.speeds, training.add
    found = {name: pays_below(codec, buckets, group, speeds[name], add) for name, codec in codecs.items()}
    return [row._replace(pays_below=found.get(row.name)) for row in rows]


def dense_bytes(buckets: Sequence[Bucket], group: Group) -> float:
    """Returns the bytes that a rank sends in dense float32 allreduces, which is the baseline of compression ratios.

    They are counted as if sent over a network link, even if the ranks share memory.
    """
    return total(buckets, lambda b: dense(b.count, replace(group, memory=0), 0.0)).bytes


def best_dense(buckets: Sequence[Bucket], group: Group, add: float) -> float:
    """Returns the seconds per step of dense fp32 or bf16, whichever is faster: the time that a codec must beat."""
    # Simulating the tree is too slow for each step of the search. Circulant has as many bytes and levels.
    fp32 = total(buckets, lambda b: dense(b.count, group, add, 4, "circulant" if is_replayed(b.count, group) else None))
    return min(fp32.seconds, total(buckets, lambda b: dense(b.count, group, add, 2)).seconds)


def gain(codec: Codec, buckets: Sequence[Bucket], group: Group, speed: Speed, add: float) -> float:
    """Returns the seconds per step that the codec saves against the faster of dense fp32 and bf16."""
    taken = total(buckets, lambda b: compressed(codec, b, group, speed, add)).seconds
    return best_dense(buckets, group, add) - taken


def pays_below(codec: Codec, buckets: Sequence[Bucket], group: Group, speed: Speed, add: float) -> float | None:
    """Returns the bandwidth above which the codec saves no time, or None if a dense allreduce uses no link."""
    if group.memory or group.ranks == 1:
        return None

    def saved(bandwidth: float) -> float:
        link = replace(group.link, bandwidth=bandwidth, spread=bandwidth * group.link.spread / group.link.bandwidth)
        return gain(codec, buckets, replace(group, link=link), speed, add)

    found = crossing(saved, SLOWEST, FASTEST)
    return 0.0 if found == SLOWEST else math.inf if found == FASTEST else found


def density_needed(codec: TopK, buckets: Sequence[Bucket], group: Group, speed: Speed, add: float) -> float:
    """Returns the density k/N below which a top-k that is too slow would save time, or 0 if there is none.

    Top-k's bytes grow with k, but the time of its kernels hardly does.
    """
    low = 1e-6

    def saved(density: float) -> float:
        return gain(replace(codec, ratio=density, k=0), buckets, group, speed, add)

    found = crossing(saved, low, density_of(codec, buckets))
    return 0.0 if found == low else found


def density_of(codec: TopK, buckets: Sequence[Bucket]) -> float:
    if isinstance(codec.ratio, float) and codec.ratio:
        return codec.ratio
    return codec.k / max(b.count for b in buckets)


def recommendation(training: Training, rows: Sequence[Row], group: Group, local: Sequence[Row] = ()) -> str:
    """Returns the advice: what to use and why, the quality cost of faster options, and each top-k that is too slow.

    local: the rows of local-update methods such as DiLoCo.
    """
    codecs, compute, benchmark = training.codecs, training.compute, training.benchmark
    if group.ranks == 1:
        return "Use no codec: a single rank does not communicate."
    plain, in_step, paying, best = choice(training, rows, local, group)
    if best is plain:
        lines = [_why_no_codec(training, rows)]
    elif best is in_step:
        extra = _extra_steps_by_codec(group)[CANDIDATES[codecs[best.name]]]
        more = f"{100 * extra:.0f} % more" if extra else "no more"
        lines = [_explain_choice(best, plain, group), f"On average, it needs {more} steps to reach the dense loss."]
    else:
        result = benchmark.result(best.name)
        lines = [
            _explain_choice(best, plain, group),
            _describe_benchmark_result(result, benchmark),
            *filter(None, [result.caveat]),
        ]
    if best is not in_step:
        other = "no codec" if in_step is plain else in_step.name
        lines.append(
            f"To keep the ranks synchronized in every step, use {other}: {duration(in_step.exposed)} per step."
        )
        lines += ["With --compute, a local method is chosen only if it shortens the step by 10 %."] * (not compute)
    for row in paying if best is in_step else ():
        if keeps_quality(row.price):
            lines.append(f"{row.name} takes {duration(row.exposed)}, but replaces the optimizer; see --methods.")
    if any(codec.is_sparse for codec in codecs.values()):
        lines.append("Top-k of raw gradients raises the loss or diverges, so it needs error_reset=True.")
    if best is in_step and compute and not group.memory and benchmark.optimizer != "SGD":
        name = CANDIDATES.get(codecs[best.name], NONE) if best is not plain else NONE
        cost = cost_of(name, training.step(best), _extra_steps_by_codec(group))
        bit_seconds = sum(bucket.count for bucket in training.buckets) / 8 / (group.link.spread * group.per_node)
        if gain := local_gain(cost, compute, bit_seconds):
            lines.append(f"But {advice_for_local_steps(gain)}.")
    others = [*(row for row in rows[2:] if row not in _auto_candidate_rows(training, rows).values()), *paying]
    if faster := [row for row in others if row.exposed < best.exposed and not keeps_quality(row.price)]:
        prices = "; ".join(f"{row.name} {benchmark.words_for(row.price)}" for row in faster)
        lines.append(f"Faster, but not shown to keep the {benchmark.measure}: {prices}.")
    return "\n".join([*lines, *_slow_topk_notes(training, rows, group)])


class Choice(NamedTuple):
    """The recommended row of the report, `best`, and the rows that it is compared with.

    plain: the row of dense float32.
    in_step: the best row among those that synchronize in every step.
    paying: the rows of the local-update methods that are clearly faster than `in_step`.
    """

    plain: Row
    in_step: Row
    paying: list[Row]
    best: Row


def choice(training: Training, rows: Sequence[Row], local: Sequence[Row], group: Group) -> Choice:
    plain, compute, candidates = rows[0], training.compute, _auto_candidate_rows(training, rows)
    is_slow = not group.memory and plain.seconds > WORTHWHILE[4] * min(row.seconds for row in candidates.values())
    steps = {name: training.step(row) for name, row in candidates.items()}
    in_step = candidates[best_of(steps, _extra_steps_by_codec(group))] if is_slow else plain
    # A local method changes the course of training, so it needs both a network link and a clearly shorter step.
    paying = [
        row
        for row in local
        if (compute + row.exposed) * MIN_LOCAL_SPEEDUP < compute + in_step.exposed and not group.memory
    ]
    best = min((row for row in paying if keeps_quality(row.price)), key=lambda row: row.exposed, default=in_step)
    return Choice(plain, in_step, paying, best if training.allows_local else in_step)


def _encoding_rank_count(group: Group) -> int:
    return group.nodes if group.nodes > 1 else group.ranks


def _extra_steps_by_codec(group: Group) -> Mapping[str, float]:
    return extra_steps_on(_encoding_rank_count(group))


def _auto_candidate_rows(training: Training, rows: Sequence[Row]) -> dict[str, Row]:
    """Returns the rows of the codecs among which codec="auto" would choose, keyed by the names that "auto" uses."""
    shapes = [(s[0], math.prod(s[1:])) for bucket in training.buckets if bucket.compressed for s in bucket.shapes]
    names = {row: CANDIDATES.get(training.codecs[row.name], "") for row in rows[2:]}
    allowed = EXTRA_STEPS | FACTORED if factors_suit(shapes) else EXTRA_STEPS
    return {NONE: rows[0]} | {name: row for row, name in names.items() if name in allowed}


def _why_no_codec(training: Training, rows: Sequence[Row]) -> str:
    plain, *candidates = _auto_candidate_rows(training, rows).values()
    if rows[0].exposed == 0:
        return f"Use no codec: {DENSE} takes {duration(rows[0].seconds)} and is hidden behind the compute."
    advice = f"Use no codec: {plain.name} takes {duration(plain.exposed)} per step"
    if not candidates:
        return f"{advice}, and --codecs names none of {', '.join(list(EXTRA_STEPS)[1:])}."
    nearest = min(candidates, key=lambda row: row.exposed)
    if nearest.exposed < plain.exposed:
        return f"{advice}, and {nearest.name} saves too little of the step to be worth its rounding."
    cause = "kernels" if nearest.kernels > nearest.wire else "communication"
    return f"{advice}. The fastest codec, {nearest.name}, takes {duration(nearest.exposed)}, mostly for {cause}."


def _explain_choice(best: Row, plain: Row, group: Group) -> str:
    link = f", because the bandwidth of {speed_of(group.link.bandwidth)} is below its break-even"
    why = (
        f"{link}, {speed_of(best.pays_below)}"
        if best.pays_below and group.link.bandwidth < best.pays_below < math.inf
        else ""
    )
    return (
        f"Use {best.name}: {duration(best.exposed)} per step instead of {duration(plain.exposed)} for {plain.name}, "
        f"{plain.exposed / max(best.exposed, 1e-9):.1f} times faster{why}."
    )


def _describe_benchmark_result(result: Result, benchmark: Benchmark) -> str:
    fewer = f", with {result.ratio:g} times fewer bytes" if result.ratio else ""
    return (
        f"It kept the {benchmark.measure} of {benchmark.task}, trained with {benchmark.optimizer}: "
        f"{benchmark.words_for(result.price)} against dense training{fewer}."
    )


def _slow_topk_notes(training: Training, rows: Sequence[Row], group: Group) -> Iterator[str]:
    for row in rows[2:]:
        codec = training.codecs[row.name]
        if isinstance(codec, TopK) and not codec.scheduled() and row.seconds >= min(r.seconds for r in rows[:2]):
            needed = density_needed(codec, training.buckets, group, training.speed_of[codec], training.add)
            needs = f"needs k/N below {100 * needed:.2g} %" if needed else "no k/N saves time"
            asked = f"requested {100 * density_of(codec, training.buckets):.2g} %"
            yield f"{row.name} is slower than dense: {needs} at {group.ranks} ranks ({asked})."


def show(
    rows: Sequence[Row], buckets: Sequence[Bucket], group: Group, measured: Group, compute: float, benchmark: Benchmark
) -> None:
    """Prints the workload and the link, and below them the table of predictions."""
    print(workload_line(buckets))
    where = f"{group.nodes} {group.place}s of {group.per_node} ranks" if group.per_node > 1 else f"{group.ranks} ranks"
    if group.sites:
        where += f" on {' + '.join(map(str, group.sites))} hosts"
    if group.ranks > 1:
        print(f"{where}, {link_line(group, 'measured' if group.link == measured.link else 'as specified')}")
    if group.memory:
        print(f"dense all-reduces go through shared memory, measured at {speed_of(1 / group.memory)}")
    better = min(rows[:2], key=lambda row: row.seconds)
    verified = any(row.measured for row in rows)
    titles = ["", "predicted", "wire", "kernels", "bytes/rank", "ratio", benchmark.measure, "break-even"]
    titles += ["algorithm"]
    titles += ["beyond compute", "hidden"] * bool(compute) + ["measured", "pred/meas"] * verified
    lines = []
    for row in rows:
        pays = "" if row.pays_below is None else speed_of(row.pays_below)
        cells = [row.name, duration(row.seconds), duration(row.wire), duration(row.kernels), f"{row.bytes:,.0f}"]
        cells += [f"{row.ratio:.1f}", "" if row in rows[:2] else benchmark.words_for(row.price), pays]
        cells += [row.algorithm]
        if compute:
            cells += [duration(row.exposed), f"{1 - row.exposed / row.seconds:.0%}" if row.seconds else ""]
        if verified:
            cells += [duration(row.measured), f"{row.seconds / row.measured:.2f}"] if row.measured else ["", ""]
        slower = row.seconds > better.seconds and row not in rows[:2]
        lines.append([*cells, f"slower than {better.name}" * slower])
    print(table([*titles, ""], lines, f"<{'>' * (len(titles) - 1)}<"))


def workload_line(buckets: Sequence[Bucket]) -> str:
    count = sum(b.count for b in buckets)
    plain = sum(b.count for b in buckets if not b.compressed)
    kept = f", {plain / 1e6:.3g} M of them never compressed" if plain else ""
    return f"{count / 1e6:.4g} M float32 in {len(buckets)} bucket{'s' * (len(buckets) > 1)}{kept}"


def link_line(group: Group, origin: str) -> str:
    link = group.link
    line = (
        f"link {origin}: {duration(link.latency)} latency, "
        f"{speed_of(link.bandwidth)} each way to a neighbour, {speed_of(link.spread)} to all ranks at once"
    )
    if not group.inside_message:
        return line
    inside = f"{speed_of(1 / group.inside_message)} inside a {group.place}"
    return f"{line}, for each of a {group.place}'s {group.per_node} ranks; {inside}"


def origin_of_prices(benchmark: Benchmark, optimizer: str | None) -> str:
    """Returns the note on where the quality figures come from. `optimizer` is None if it is unknown."""
    note = (
        f"{benchmark.measure}: change against dense training of {benchmark.task} with {benchmark.optimizer} "
        f"({benchmark.page}); up to {TOLERANCE:g} % is accepted of a local method"
    )
    if optimizer is None:
        return f"{note}\nwithout --optimizer, {benchmark.optimizer} is assumed, which is the conservative choice"
    if optimizer.strip().lower() != benchmark.optimizer.lower():
        return f"{note}\n{optimizer} was not measured, so the results of {benchmark.optimizer} are used"
    return note


def duration(seconds: float) -> str:
    for unit, scale in (("s", 1.0), ("ms", 1e-3), ("µs", 1e-6)):
        if seconds >= 0.9995 * scale:
            return f"{seconds / scale:.3g} {unit}"
    return f"{seconds / 1e-6:.2g} µs"


def speed_of(bytes_a_second: float) -> str:
    if bytes_a_second == 0:
        return "never"
    if math.isinf(bytes_a_second):
        return "any speed"
    for unit, scale in (("GB/s", 1e9), ("MB/s", 1e6)):
        if bytes_a_second >= 0.9995 * scale:
            return f"{bytes_a_second / scale:.3g} {unit}"
    return f"{bytes_a_second / 1e3:.3g} kB/s"
