"""What codec="auto" decides in simulated training. test_auto_on_a_link.py has real links."""

import random
import re
from itertools import groupby
from types import SimpleNamespace

import numpy as np
import pytest
from support.links import link

from pycoll import Elias, Int4
from pycoll.runtime.environment.link_speed import LinkSpeed
from pycoll.training.gradients.auto import auto_codec, step_timer
from pycoll.training.gradients.auto.auto_codec import AutoCodec
from pycoll.training.gradients.auto.candidates import FACTORED, is_muon
from pycoll.training.gradients.auto.factor_costs import FactorCosts, FactorWatch
from pycoll.training.gradients.auto.link_probe import LinkEstimate, Workload, without_noise

COMM = SimpleNamespace(rank=0, size=2, transport="tcp", allreduce=lambda x, op: x)
EVEN, LARGE_LAST = [100_000] * 80, [50_000] * 80 + [4_000_000]


def factors(seconds, movement=0.01, *, are_allowed=True):
    """seconds: of the arithmetic at half a bit, of which a third does not depend on the rank."""
    bits = {codec: float(codec.partition(":")[2]) for codec in FACTORED}
    return FactorCosts(
        bits, {codec: seconds * (1 + 4 * each) / 3 for codec, each in bits.items()}, are_allowed, movement
    )


class Simulation:
    """Buckets get ready at equal distances in the last 60 % of the computation."""

    has_muon, has_sgd, matrices, factors, comm = False, False, (), None, COMM

    def __init__(self, monkeypatch):
        self.now, self.probes, self.choices, self.random = 0.0, 0, [], random.Random(0)
        for module in auto_codec, step_timer:
            monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: self.now))
        monkeypatch.setattr(auto_codec, "probe", self.probe)
        monkeypatch.setattr(FactorWatch, "costs", lambda *_, **__: self.factors)
        self.auto = AutoCodec("test")
        self.misleading = []  # The next probes find these links.

    def jitter(self):
        return 1 + self.noise * self.random.random()

    def probe(self, *_):
        self.probes += 1
        self.now += self.link.cost
        if self.misleading:
            return self.misleading.pop(0)
        return self.link._replace(seconds={codec: each * self.jitter() for codec, each in self.link.seconds.items()})

    def train(
        self, steps, rate, compute, sizes=EVEN, *, noise=0.0, latency=0.0, unforeseen=(), error_reset=False, delay=0.0
    ):
        """Returns the last choice. unforeseen: codecs that slow the backward pass, which no probe shows.

        delay: the seconds that each bucket waits for a processor, which no probe shows either.
        """
        self.link, self.noise, auto = link(rate, latency), noise, self.auto
        work = Workload(sizes, np.zeros(1, np.float32), 2, error_reset, has_muon=self.has_muon)
        work = work._replace(has_sgd=self.has_sgd, matrices=self.matrices)
        bits = self.factors.bits if self.factors else {}
        for_each = {**self.link.seconds, **{codec: each / rate for codec, each in bits.items()}}
        for _ in range(steps):
            codec, seconds = auto.choice.codec, compute * self.jitter()
            seconds += self.factors.seconds.get(codec, 0) if self.factors else 0
            ready = done = self.now + 0.4 * seconds
            for size in sizes:
                self.now = ready = ready + 0.6 * seconds / len(sizes)
                note_end = auto.timer.note_bucket(None, size)
                if not auto.choice.error_reset:
                    self.now = done = max(done, ready) + latency + delay + size * for_each[codec]
                    ready += size * self.link.processor.get(codec, 0) + 0.1 * (codec in unforeseen)
                note_end()
            auto.timer.end_step()
            if auto.count_step():
                auto.choice = auto.decide(self.comm, work, auto.measure(self.comm, work))
            self.choices.append(auto.choice.codec)
        return self.choices[-1]

    @property
    def course(self):
        return [codec for codec, _ in groupby(self.choices)]


@pytest.fixture
def simulation(monkeypatch):
    return Simulation(monkeypatch)


@pytest.mark.parametrize(
    ("rate", "compute", "sizes", "wanted"),
    [
        (25e9, 0.001, EVEN, "none"),
        (1e9, 1.0, EVEN, "none"),
        (1e9, 1.0, LARGE_LAST, "int8"),
        (1e9, 0.03, EVEN, "int4"),
        (1e8, 2.0, EVEN, "int8"),
        (1e8, 0.05, EVEN, "elias:2"),
        (1e7, 10.0, LARGE_LAST, "elias:3"),  # Two bits would save 3.5 % of this step, and need more steps than that.
    ],
)
def test_it_takes_the_shortest_time_to_the_dense_loss(simulation, rate, compute, sizes, wanted, caplog):
    assert simulation.train(20, rate, compute, sizes) == wanted
    assert f'trains with codec="{wanted}"' in caplog.messages[-1] and len(caplog.messages) <= 2


@pytest.mark.parametrize(
    ("rate", "known", "elements", "wanted", "probes"),
    [
        (1e8, True, 80_000_000, "elias:2", 1),
        (1e8, False, 80_000_000, "elias:2", 1),
        (2.5e6, True, 80_000_000, "lowrank:0.0625", 1),  # Two bits would take a minute.
        (2e7, True, 1_000_000, "elias:2", 1),
        (2e7, False, 1_000_000, "none", 0),
        (1e9, True, 1_000_000, "none", 0),
        (25e9, False, 80_000_000, "none", 1),
    ],
)
def test_the_first_step_gets_a_codec_if_its_dense_gradients_would_take_long(
    simulation, monkeypatch, rate, known, elements, wanted, probes, caplog
):
    monkeypatch.setattr(auto_codec, "link_speed", lambda _: LinkSpeed.rounded(rate / 8, 0) if known else None)
    simulation.link, simulation.noise, simulation.factors = link(rate), 0.0, factors(1e-8 * elements)
    choice = simulation.auto.first_choice(COMM, Workload([elements], np.zeros(1, np.float32)))
    assert (choice.codec, simulation.probes, len(caplog.messages)) == (wanted, probes, wanted != "none")


def test_a_codec_of_the_first_step_ends_if_later_steps_hide_the_link(simulation):
    simulation.link, simulation.noise, auto = link(1e8), 0.0, simulation.auto
    auto.choice = auto.first_choice(COMM, Workload([80_000_000], np.zeros(1, np.float32)))
    assert auto.choice.codec == "elias:2"
    assert simulation.train(20, 1e8, 100.0, [1_000_000] * 80) == "none"


def test_a_mild_first_choice_does_not_outlast_the_slow_step_that_caused_it(simulation):
    assert simulation.train(1, 1e7, 10.0, LARGE_LAST) == "elias:3"
    assert simulation.train(19, 1e7, 4.0, LARGE_LAST) == "elias:2"  # It saves 8 % of the step.


@pytest.mark.parametrize(
    ("itemsize", "gain", "is_slow"), [(4, 1.9, False), (4, 2.3, True), (2, 1.2, False), (2, 1.6, True)]
)
def test_16_bit_gradients_gain_less_on_an_equally_slow_link(itemsize, gain, is_slow):
    assert LinkEstimate({"none": gain, "int4": 1.0}, {}, itemsize=itemsize).is_slow == is_slow


@pytest.mark.parametrize(
    ("measured", "wanted"),
    [([25, 35, 50], [40, 35, 25]), ([60, 90, 25], [60, 40, 25]), ([52, 39, 26], [52, 39, 26])],
    ids=["a burst and a stall", "a stall of the milder codec", "lossless compression of dense gradients"],
)
def test_the_probe_corrects_what_the_bytes_cannot_explain(measured, wanted):
    seconds = without_noise(np.array([320.0, *measured]), np.array([32, 4, 3, 2]), [type(None), Int4, Elias, Elias])
    assert seconds.tolist() == [320, *wanted]


@pytest.mark.parametrize(
    ("rate", "costs", "wanted"),
    [
        (5e8, factors(0.03), "elias:3"),
        (5e7, factors(0.03), "lowrank:0.5"),
        (1e7, factors(3.0), "elias:2"),  # The products take longer than the bytes that they save.
        (3.5e6, factors(0.03), "lowrank:0.125"),
        (3.5e6, factors(0.03, 0.0003), "lowrank:0.0625"),  # Fine-tuning needs few further steps for it.
        (1e5, factors(0.03), "lowrank:0.0625"),
        (1e5, factors(0.03, are_allowed=False), "elias:2"),
    ],
)
def test_below_two_bits_it_weighs_bytes_against_products_and_further_steps(simulation, rate, costs, wanted):
    simulation.factors = costs
    assert simulation.train(40, rate, 0.8, LARGE_LAST) == wanted and len(simulation.course) <= 3


def test_it_leaves_factors_when_the_link_recovers_or_weights_get_masked(simulation):
    simulation.factors = factors(0.15)
    for rate, wanted in (1e6, "lowrank:0.0625"), (25e9, "none"), (1e6, "lowrank:0.0625"):
        assert simulation.train(60, rate, 0.8, LARGE_LAST) == wanted
    simulation.factors = factors(0.15, are_allowed=False)
    assert simulation.train(16, 1e6, 0.8, LARGE_LAST) == "elias:2"


def test_short_steps_of_sgd_do_not_count_as_fine_tuning(simulation):
    def choice(movement, has_sgd):
        simulation.factors, simulation.has_sgd = factors(0.03, movement), has_sgd
        return simulation.train(40, 1e7, 0.8, LARGE_LAST)

    assert choice(1e-4, True) == choice(0.01, False) != choice(1e-4, False)


def test_muon_gets_no_factors(simulation):
    simulation.factors, simulation.has_muon = factors(0.15), True
    assert simulation.train(20, 1e5, 0.8) == "elias:2"


@pytest.mark.parametrize(
    ("rate", "latency", "has_sgd", "matrices", "lines"),
    [
        (1e8, 0, False, [None], 0),
        (1e7, 0, False, [None], 1),
        (1e9, 1.0, False, [None], 1),
        (1e7, 0, True, [None], 0),
        (1e7, 0, False, [], 0),  # The model is sharded, or Keras's.
    ],
)
def test_it_suggests_local_steps_once_where_they_pay(simulation, caplog, rate, latency, has_sgd, matrices, lines):
    simulation.has_sgd, simulation.matrices = has_sgd, matrices
    simulation.train(40, rate, 1.5, [8_000_000] if latency else LARGE_LAST, latency=latency)
    assert sum("--sync-every 8" in line for line in caplog.messages) == lines


@pytest.mark.parametrize(("hosts", "wanted"), [(2, "elias:2"), (32, "elias:3")])
def test_many_hosts_make_two_bits_cost_more_steps(simulation, hosts, wanted):
    nodes = [rank % hosts for rank in range(32)]
    simulation.comm = SimpleNamespace(**vars(COMM) | {"size": 32, "_node_of": nodes})
    assert simulation.train(20, 1e7, 2.5, LARGE_LAST) == wanted


def test_a_long_step_needs_no_probe(simulation):
    assert simulation.train(100, 1e9, 30.0, LARGE_LAST) == "none" and simulation.probes == 0


def test_no_codec_shortens_latency(simulation):
    assert simulation.train(20, 1e9, 0.01, [10_000], latency=0.05) == "none"


def test_it_follows_the_link_both_ways(simulation):
    for rate, wanted in (25e9, "none"), (2e7, "elias:2"), (1e9, "int4"), (2e7, "elias:2"), (25e9, "none"):
        assert simulation.train(40, rate, 0.03) == wanted
    assert len(simulation.course) == 5


@pytest.mark.parametrize("steps", range(1, 6))
@pytest.mark.parametrize(("first", "later", "wanted"), [(25e9, 2e7, "elias:2"), (2e7, 25e9, "none")])
def test_it_follows_a_link_that_changes_just_after_a_probe(simulation, steps, first, later, wanted):
    simulation.train(steps, first, 0.03, LARGE_LAST)
    assert simulation.train(12, later, 0.03, LARGE_LAST) == wanted


def test_it_sees_a_link_recover_just_after_a_change_on_a_busy_machine(simulation):
    assert simulation.train(2, 2e7, 0.03, LARGE_LAST) == "elias:2"
    sending = sum(LARGE_LAST) * simulation.link.seconds["elias:2"]
    # Waits for the processor leave collectives only about three times as fast as the probe. Twice must suffice.
    assert simulation.train(12, 25e9, 0.03, LARGE_LAST, delay=0.35 * sending / len(LARGE_LAST)) == "none"


@pytest.mark.parametrize(("compute", "shown"), [(0.05, r"\d+ ms"), (12.0, r"1\d s")])
def test_the_log_gives_long_steps_in_seconds(simulation, caplog, compute, shown):
    simulation.train(1, 1e7, compute, LARGE_LAST)
    assert re.search(f"a step takes about {shown} with this codec", caplog.text), caplog.text


def test_a_choice_that_did_not_pay_is_taken_back_and_seldom_tried_again(simulation, caplog):
    assert simulation.train(100, 1e8, 0.05, unforeseen=["elias:2"]) == "elias:3"
    assert simulation.course.count("elias:2") <= 2 and 'codec="elias:2" did not pay' in caplog.text


def test_a_larger_batch_is_not_blamed_on_the_new_codec(simulation, caplog):
    assert simulation.train(1, 1e8, 0.05, LARGE_LAST) == "elias:2"
    assert simulation.train(20, 1e8, 5.0, LARGE_LAST) != "none" and "did not pay" not in caplog.text


@pytest.mark.parametrize("exponent", range(28, 42))
def test_noise_causes_no_flapping(simulation, exponent):
    simulation.train(1000, 10 ** (exponent / 4), 0.3, [1_000_000] * 8, noise=0.4)
    assert len(list(groupby(simulation.choices[20:]))) <= 2, simulation.course


@pytest.mark.parametrize(
    ("rate", "compute", "wanted"), [(1e8, 2.0, "int8"), (1e7, 0.35, "tiles:0.03"), (1e5, 0.35, "tiles:0.015")]
)
def test_error_reset_hides_a_link_that_two_bits_do_not(simulation, rate, compute, wanted):
    assert simulation.train(20, rate, compute, error_reset=True) == wanted
    assert simulation.auto.choice.error_reset == wanted.startswith("tiles")


@pytest.mark.parametrize(("has_muon", "wanted"), [(False, "elias:3"), (True, "int8")])
def test_muon_needs_too_many_steps_for_a_small_gain(simulation, has_muon, wanted):
    """The last bucket takes 3.25 s with int8 and 1.2 s with three bits, which saves 9 % of the step."""
    simulation.has_muon = has_muon
    assert simulation.train(20, 1e7, 20.0, LARGE_LAST) == wanted


def test_muon_is_known_by_its_name_or_its_groups():
    derived = type("Mine", (type("SingleDeviceMuon", (), {}),), {})
    assert is_muon(derived()) and is_muon(SimpleNamespace(param_groups=[{"use_muon": False}, {"use_muon": True}]))
    assert not is_muon(SimpleNamespace(param_groups=[{"lr": 1.0}]))


@pytest.fixture
def no_routine_probes(monkeypatch):
    """They would find any link in the end, but hundreds of steps later."""
    monkeypatch.setattr(auto_codec, "_PROBE_TIME_FRACTION", 1e-9)


@pytest.mark.usefixtures("no_routine_probes")
@pytest.mark.parametrize("rates", [[3e6], [3e7], [3e6, 3e6], [3e7, 3e7], [3e7, 1e7]], ids=str)
def test_probes_that_miss_a_faster_link_are_not_the_last(simulation, rates):
    """On a busy machine, waits for a processor pass for a slow link, and delay the codec's collectives alike."""
    assert simulation.train(16, 3e6, 0.2, [262_144]) == "elias:2"
    simulation.misleading = [link(rate) for rate in rates]
    assert simulation.train(24, 25e9, 0.2, [262_144], delay=0.02) == "none" and not simulation.misleading


@pytest.mark.usefixtures("no_routine_probes")
def test_a_codec_that_a_busy_moment_caused_does_not_stay(simulation):
    assert simulation.train(16, 25e9, 0.2, [80_000]) == "none"
    simulation.misleading = [link(3e6)]
    assert simulation.train(8, 25e9, 0.2, [80_000], delay=1.0) != "none"
    assert simulation.train(16, 25e9, 0.2, [80_000], delay=0.05) == "none"


@pytest.mark.usefixtures("no_routine_probes")
@pytest.mark.parametrize(("rate", "steps", "slow_steps"), [(25e9, 2, 4), (25e9, 8, 7), (1e7, 5, 17), (1e7, 9, 21)])
def test_steps_of_two_links_do_not_hide_a_later_recovery(simulation, rate, steps, slow_steps):
    """The mean of such steps lies between the links, so neither link need differ from it by a factor of two."""
    simulation.train(steps, rate, 0.2, [262_144])
    assert simulation.train(slow_steps, 3e6, 0.2, [262_144]) == "elias:2"
    assert simulation.train(32, 25e9, 0.2, [262_144], delay=0.08) == "none"


@pytest.mark.usefixtures("no_routine_probes")
def test_a_false_alarm_costs_few_probes_and_a_steady_link_none(simulation):
    assert simulation.train(200, 3e6, 0.2, [262_144]) == "elias:2" and simulation.probes == 1
    simulation.train(8, 3e6, 0.2, [262_144], delay=1.0)
    assert simulation.train(800, 3e6, 0.2, [262_144]) == "elias:2"
    assert simulation.probes == 2 + len([8, 16, 32, 64, 128, 256, 512])  # The checks follow so many steps later.
