"""Links for codec="auto" where a test has no real one."""

from unittest import mock

from pycoll.training.gradients.auto import auto_codec, step_model
from pycoll.training.gradients.auto.link_probe import LinkEstimate

BITS = {"none": 32, "int8": 8.125, "int4": 4.25, "elias:3": 3, "elias:2": 2}
CODING = {"none": 0, "int8": 2e-9, "int4": 2e-9, "elias:3": 5e-9, "elias:2": 5e-9}  # seconds an element


def link(bits_a_second, latency=0.0):
    return LinkEstimate(
        {codec: bits / bits_a_second + CODING[codec] for codec, bits in BITS.items()}, CODING, latency, 0.3
    )


def pretend_rate(bits_a_second):
    """A patch under which the probe, which still runs, and all buckets seem to take as long as on such a link."""
    slow, probe = link(bits_a_second), auto_codec.probe

    def slowed(step, seconds):
        buckets = [each._replace(seconds=each.elements * seconds) for each in step.buckets]
        more = sum(each.seconds for each in buckets)
        return step._replace(seconds=step.seconds - step.waited + more, waited=more, buckets=buckets)

    def shared_step(comm, work, steps, known, of, factors):
        if not of.error_reset:
            seconds = slow.seconds.get(of.codec) or float(of.codec.partition(":")[2]) / bits_a_second
            steps = [slowed(step, seconds) for step in steps]
        return step_model.shared_step(comm, work, steps, known, of, factors)

    def slow_probe(*given):
        return slow._replace(seconds={codec: slow.seconds[codec] for codec in probe(*given).seconds})

    return mock.patch.multiple(auto_codec, probe=slow_probe, shared_step=shared_step)
