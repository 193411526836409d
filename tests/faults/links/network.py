"""Draws a network as users have them: home links, rented machines, other continents."""

import math
import random
import subprocess
from contextlib import contextmanager
from dataclasses import dataclass

from support.namespaces import Hosts, Link

LEAST, MOST = 1e6, 100e6  # bits a second


@dataclass
class Network:
    """delay: milliseconds one way. loss: percent. other: a further interface of each host, which data must not take."""

    links: list[Link]
    delay: int
    loss: float
    congestion: str
    other: str
    on_failure: str

    @classmethod
    def draw(cls, seed):
        draws = random.Random(seed)
        count, queue = draws.randint(2, 8), draws.choice([0.05, 0.2, 0.2, 1, 3])

        def rate(least=LEAST):
            return round(math.exp(draws.uniform(math.log(least), math.log(MOST))), -5)

        common, fast = rate(), rate(10 * LEAST)
        rates = draws.choice(
            [
                [(common, common)] * count,
                [(fast / 10, fast)] * count,
                [(fast, fast)] * (count - 1) + [(fast / 10, fast)],
                [sorted([rate(), rate()]) for _ in range(count)],
            ]
        )
        draws.shuffle(rates)
        return cls(
            [Link(up, down, queue) for up, down in rates],
            delay=draws.choice([1, 5, 20, 40, 75, 150]),
            loss=draws.choice([0, 0, 0.1, 0.5]),
            congestion=draws.choice(["cubic", "bbr"]),
            other=draws.choice(["", "eth1", "docker0"]),
            on_failure=draws.choice(["raise", "continue"]),
        )

    @property
    def slowest(self):
        """Bytes a second."""
        return min(min(link.up, link.down) for link in self.links) / 8

    @contextmanager
    def hosts(self):
        """eth1 joins all hosts too, but slowly. docker0 has the same address on all."""
        rates = "1mbit,500kbit" if self.other == "eth1" else "1mbit"
        with Hosts(len(self.links), rates, f"{self.delay}ms", f"{self.loss}%", self.links) as hosts:
            hosts.force_congestion(self.congestion)
            for name in hosts.names if self.other == "docker0" else ():
                lines = "link add docker0 up type bridge\naddress add 172.17.0.1/16 dev docker0"
                subprocess.run(["ip", "-n", name, "-batch", "-"], input=lines, text=True, check=True, timeout=30)
            yield hosts

    def __str__(self):
        rates = [f"{link.up / 1e6:g}/{link.down / 1e6:g}" for link in self.links]
        facts = [
            f"{len(rates)} hosts, up/down {rates[0] if len(set(rates)) == 1 else ' '.join(rates)} Mbit/s",
            f"round trip {2 * self.delay} ms, queue {self.links[0].queue} s, loss {self.loss} %",
            self.congestion,
            self.other,
            f"on_failure={self.on_failure}",
        ]
        return ", ".join(filter(None, facts))
