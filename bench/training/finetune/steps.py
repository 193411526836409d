"""What a second machine gains in tokens a second, and where the time of a step goes."""

import statistics
from collections.abc import Sequence

from .results import ALONE, Results, is_alone, megabytes, name_of, pace_of, rate_name, typical

HEADINGS = "link", "method", "gain", "step", "script's thread", "other threads", "idle", "MB sent", "peak MiB"


def table(results: Results, rates: Sequence[str] = ()) -> str:
    """The gain is tokens a second over one machine's. Times are rank 0's typical seconds. rates: by default all."""
    lines = [list(HEADINGS), ["---"] * len(HEADINGS), _row(results, ALONE, "")]
    for rate in rates or results.rates:
        lines += [_row(results, method, rate) for method in results.methods_at(rate) if not is_alone(method)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _row(results: Results, method: str, rate: str) -> list[str]:
    runs = results.timed(method, rate)
    usage = ([typical(method, part) for part in zip(*run["cpu_seconds"], strict=True)] for run in runs)
    step, (own, others) = pace_of(runs), map(statistics.median, zip(*usage, strict=True))
    times = (f"{each:.2f}" for each in (results.gain(method, rate), step, own, others, max(step - own - others, 0)))
    sent, peak = (statistics.median(run[name] for run in runs) for name in ("bytes", "peak_mib"))
    return [rate and rate_name(rate), name_of(method), *times, megabytes(sent), f"{peak:,.0f}"]
