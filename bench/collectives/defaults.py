"""The table of default algorithms in docs/reference/algorithms.md, from the planner that chooses them."""

from pycoll import _core
from pycoll.runtime.environment.link_speed import LinkSpeed

#: Each link has its bytes per second and the seconds of its round trip.
LINKS = {"10 Gbit/s, near": (10e9 / 8, 0.0), "100 Mbit/s, near": (100e6 / 8, 0.0), "20 Mbit/s, 40 ms": (20e6 / 8, 0.04)}
SIZES = {"1 KiB": 1 << 10, "64 KiB": 1 << 16, "1 MiB": 1 << 20, "64 MiB": 1 << 26}
HOSTS = 2, 8, 32


def table() -> str:
    lines = [f"| link, round trip | hosts | {' | '.join(SIZES)} |", "| --- " * (2 + len(SIZES)) + "|"]
    for name, (rate, trip) in LINKS.items():
        link = LinkSpeed.rounded(rate, trip)
        for hosts in HOSTS:
            plans = [
                _core.Schedule("allreduce", size // 4, "f32", None, None, hosts, 1, trip, 0, 0, link)
                for size in SIZES.values()
            ]
            lines.append(
                f"| {name * (hosts == HOSTS[0])} | {hosts} | {' | '.join(f'`{each.algo}`' for each in plans)} |"
            )
    return "\n".join(lines)
