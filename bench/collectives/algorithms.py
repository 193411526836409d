"""The default all-reduce beside every algorithm that a call can name, on emulated hosts with one rank each.

    sudo .venv/bin/python bench/run.py algorithms --json out/algorithms.json --plot out/algorithms.png

    sudo .venv/bin/python bench/run.py algorithms --hosts 12 --rate 100mbit --delay 5ms --sizes 1K,64K,1M

Each algorithm first sums float32 in place over TCP, and every element is checked. Then they take turns in random order.
A turn is a block of calls in a row, which drains the links' token buckets. Times are medians over turns, in ms a call.
An algorithm drops out once its fastest turn is 1.5 times slower than the best one's median.

    bound   2(P-1)/P x bytes / rate for P hosts. All hosts share this machine's cores: where --rate none gives a
            similar time, the cores are the limit and not the links.
    ratio   the default's time over that of the best other algorithm. The target is at most 1.1.

The default's algorithm is not timed again under its name, since that sends the same messages. An existing --json file
is resumed: it keeps its results, and gains those that it lacks.

With --slow-links it compares all-reduce, all-gather, broadcast and an all-reduce with elias:2 on the networks
HOSTS:RATE[:DELAY] instead. Arrays are as long as the link carries in 0.1 and 0.4 s. A time is the median of three
calls after a first one, and its bound is one delay plus the fewest bytes that the busiest link has to carry. "sent" is
what a host's interface carried, over those bytes. On distant hosts, the longer all-reduce is also compared with the
faster of two plain programs, with CUBIC and with BBR, which move its bytes over one connection for each pair.

    sudo .venv/bin/python bench/run.py algorithms --slow-links

JSON: {"schema": "pycoll-algorithms/1", "environment", "settings", "results": [{"hosts", "rate", "delay", "bytes",
"default", "turns", "us": {algorithm: us}}]}, or with --slow-links {"schema": "pycoll-slow-links/1", "environment",
"results": [{"network", "call", "bytes", "nominal", "default", "seconds": {algorithm: s}, "sent", "sockets", "bound"}]}
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

from harness.command import fail, parser_with_json, say, sizes
from harness.document import resume, save
from harness.hosts import bits, disable_lossless, require_hosts, run_forks
from harness.targets import Targets

from collectives import algorithms_rank, slow_links
from pycoll._core import Schedule
from pycoll.base.quantities import parse_seconds
from pycoll.runtime.environment.link_speed import LinkSpeed

SCHEMA = "pycoll-algorithms/1"
Row = dict[str, Any]


def main() -> None:
    args = parse()
    if args.replay:
        replay(args.replay, args.plot)
    if args.slow_links is not None:
        compare_on_slow_links(args.slow_links or slow_links.NETWORKS, args.json)
    settings = {"seconds": args.seconds}
    try:
        rows: list[Row] = resume(args.json, SCHEMA, settings).get("results", [])
    except ValueError as error:
        fail(str(error))
    targets = Targets()
    for count in args.hosts:
        network = {"hosts": count, "rate": args.rate, "delay": args.delay}
        if missing := sorted(set(args.sizes) - {row["bytes"] for row in rows_of(rows, network)}):
            rows += [network | row for row in measure(count, missing, args)]
            save(args.json, SCHEMA, settings=settings, results=rows)
        for row in rows_of(rows, network):
            show(row)
        targets.check(f"worst ratio on {count} hosts", max(map(ratio, rows_of(rows, network))), most=1.1)
    if args.plot:
        plot(rows, args.plot)
    targets.exit()


def replay(paths: Sequence[Path], picture: Path | None) -> NoReturn:
    rows = [row for path in paths for row in json.loads(path.read_text())["results"]]
    for row in rows:
        trip = 2 * parse_seconds(row["delay"] or "0")
        link = LinkSpeed.rounded(bits(row["rate"]) / 8 * slow_links.PAYLOAD, trip)
        job = row["hosts"], 1, trip, 0, 0, link
        row["default"] = Schedule("allreduce", row["bytes"] // 4, "f32", None, None, *job).algo
        show(row)
    for rate in dict.fromkeys(row["rate"] for row in rows):
        ratios = [ratio(row) for row in rows if row["rate"] == rate]
        say(f"{rate}: {sum(each <= 1.1 for each in ratios)} of {len(ratios)} within 10 %, worst {max(ratios):.2f}")
    if picture:
        plot(rows, picture)
    raise SystemExit


def compare_on_slow_links(networks: Sequence[str], path: Path | None) -> NoReturn:
    require_hosts()
    disable_lossless()
    rows, targets = [], Targets()
    for network in networks:
        for row in slow_links.measure(network):
            slow_links.show(row)
            rows.append(row)
        save(path, "pycoll-slow-links/1", results=rows)
    slow_links.check(rows, targets)
    targets.exit()


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    add("--hosts", type=int, nargs="+", default=[8, 16, 32], help="host counts")
    add("--rate", default="1gbit", help="link rate, or none")
    add("--delay", default="", help="one-way delay, such as 5ms")
    add("--sizes", type=sizes, default="1K,4K,16K,64K,256K,1M,4M,16M", help="sizes in bytes")
    add("--seconds", type=float, default=2.0, help="time per size, unless three turns take longer")
    add("--replay", type=Path, nargs="+", metavar="FILE", help="judge today's defaults by stored timings")
    add("--slow-links", nargs="*", metavar="NETWORK", help=f"by default {' '.join(slow_links.NETWORKS)}")
    add("--plot", type=Path, metavar="FILE", help="draw all results, including resumed ones")
    args = parser.parse_args()
    if min(args.hosts) < 2 or (args.delay and args.rate == "none"):
        parser.error("--hosts must be at least 2, and --delay needs a rate")
    return args


def measure(count: int, lengths: list[int], args: argparse.Namespace) -> list[Row]:
    require_hosts()
    disable_lossless()
    limit = sum(120 + 2 * args.seconds + 200 * 8 * nbytes / min(bits(args.rate), 1e9) for nbytes in lengths)
    ranks = run_forks(range(count), lambda _: algorithms_rank.run(lengths, args.seconds), limit, args.rate, args.delay)
    return ranks[0]


def rows_of(rows: list[Row], network: Row) -> list[Row]:
    return sorted((row for row in rows if network.items() <= row.items()), key=lambda row: row["bytes"])


def ratio(row: Row) -> float:
    return row["us"][row["default"]] / min(us for name, us in row["us"].items() if name != row["default"])


def show(row: Row) -> None:
    bound = 2 * (1 - 1 / row["hosts"]) * row["bytes"] * 8e3 / bits(row["rate"])
    times = "  ".join(f"{name} {us / 1e3:.2f}" for name, us in row["us"].items())
    what = f"{row['hosts']} hosts {row['bytes']:>8} B  {row['default']:9}"
    say(f"{what} ratio {ratio(row):.2f}  bound {bound:.2f}  {times}")


def plot(rows: list[Row], path: Path) -> None:
    """A panel for each network, with every algorithm's time relative to the best."""
    from matplotlib.figure import Figure

    networks = list(dict.fromkeys((row["hosts"], row["rate"], row["delay"]) for row in rows))
    lines = (len(networks) + 2) // 3
    figure = Figure(figsize=(11, 0.5 + 2.9 * lines), layout="constrained")
    names = list(dict.fromkeys(name for row in rows for name in row["us"]))
    for place, (count, rate, delay) in enumerate(networks):
        axes = figure.add_subplot(lines, min(3, len(networks)), place + 1, xscale="log", yscale="log")
        own = rows_of(rows, {"hosts": count, "rate": rate, "delay": delay})
        x = [row["bytes"] for row in own]
        for name in names:
            y = [row["us"].get(name, float("nan")) / min(row["us"].values()) for row in own]
            axes.plot(x, y, ".-", label=name)
        axes.plot(x, [max(1, ratio(row)) for row in own], "ko", markersize=9, fillstyle="none", label="default")
        axes.axhspan(1, 1.1, color="0.9", label="within 10 %")
        axes.set_xticks(x, [f"{n / 2**20:g}M" if n >> 20 else f"{n / 2**10:g}K" for n in x], fontsize=8)
        axes.set_yticks([1, 1.5, 2, 3], ["1", "1.5", "2", "3"])
        axes.minorticks_off()
        title = f"{count} hosts, {'no rate limit' if rate == 'none' else rate}{delay and f', {delay} one way'}"
        axes.set(title=title, ylim=(0.94, 3.2), xlabel="bytes", ylabel="" if place % 3 else "time / best time")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=6, frameon=False, fontsize=8)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=90)
