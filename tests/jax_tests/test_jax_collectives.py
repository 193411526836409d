"""PYCOLL_REPLACE_JAX, and what `pycoll run` tells JAX."""

import os
import sys

import pytest

from jax_tests import differential
from jax_tests.launch import python, run, why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not())]
RANKS = ("-m", "jax_tests.ranks")
ON = "pycoll: PYCOLL_REPLACE_JAX is on"


def check(done, passed, code=0):
    assert (done.returncode, done.stdout.count("passed")) == (code, passed), done.stdout + done.stderr
    return done.stdout + done.stderr


def test_two_ranks_of_the_default_launcher_and_a_death():
    assert check(run("--replace-jax", "-n", 2, *RANKS, "start", "collectives", "death"), 1).count(ON) == 1


def test_four_ranks_and_mispaired_groups():
    names = ("start", "collectives", "refusals", "mispairing")
    check(run("--replace-jax", "--launcher", "env", "-n", 4, *RANKS, *names), 4)


def test_two_hosts_and_an_exception():
    hosts = ("--hosts", "127.0.0.1:1,localhost:1", "--transport", "tcp", "--grace", 100)
    apart = ("env", "LOCAL_WORLD_SIZE=1", sys.executable)  # Between hosts, the replacement needs no option.
    assert ON not in check(run(*hosts, *apart, *RANKS, "start", "collectives", "exception"), 1, code=1)


def test_all_ranks_keep_gloo_if_one_must():
    said = check(run("--replace-jax", "--launcher", "env", "-n", 2, *RANKS, "several_devices"), 2)
    assert said.count("JAX keeps its own collectives: rank 1 has 2 CPU devices, wanted one") == 1 and ON not in said


def test_between_hosts_what_cannot_be_replaced_is_refused():
    check(python(*RANKS, "plaintext", PYCOLL_CODEC="auto", WORLD_SIZE="2", LOCAL_WORLD_SIZE="1"), 1)


def test_other_fallbacks_and_explicit_arguments():
    check(python(*RANKS, "places", "fallbacks", PYCOLL_REPLACE_JAX="1"), 1)


def test_without_the_variable_nothing_is_loaded():
    program = """
import sys
assert "_pycoll_startup.jax" not in sys.modules
import jax
jax.devices()
assert "_pycoll_startup.jax" in sys.modules and "pycoll" not in sys.modules
print("passed")
"""
    assert check(python("-c", program), 1) == "passed\n"


def test_the_doctor_sees_whether_jaxlib_loads_the_library():
    program = """
from pycoll.cli.doctor.check_frameworks import JAX, probe
assert probe("JAX", "1", JAX, "fix", PYCOLL_REPLACE_JAX="1").status == "ok"
assert probe("JAX", "1", "assert False, 'why'", "fix").found.endswith("AssertionError: why")
print("passed")
"""
    check(python("-c", program), 1)


def test_drawn_programs():
    outcomes = differential.compare(ranks=2, count=32, seed=0)
    assert outcomes["same"] > 24 and set(outcomes) <= differential.ACCEPTED, outcomes


BEGIN = """
import os, sys, jax, numpy as np
from jax.experimental.multihost_utils import process_allgather
jax.distributed.initialize(cluster_detection_method="deactivate")
"""


def test_over_gloo_only_the_addresses_are_given():
    program = f"""{BEGIN}
import pycoll
assert len(os.sched_getaffinity(0)) == {len(os.sched_getaffinity(0))}
assert pycoll.init(timeout=600).timeout == 600 and process_allgather(1).tolist() == [1, 1]
print("passed")
"""
    check(run("-n", 2, sys.executable, "-c", program), 2)


def test_a_process_finishes_its_collectives_although_it_drops_their_results():
    program = f"""{BEGIN}
rows = jax.sharding.NamedSharding(jax.sharding.Mesh(np.array(jax.devices()), "i"), jax.sharding.PartitionSpec("i"))
def main():
    data = np.ones((4096, 2048), "float32")
    x = jax.make_array_from_callback(data.shape, rows, data.__getitem__)
    result = jax.jit(lambda x: abs(x @ jax.numpy.eye(2048)).sum(0))(x)
    assert jax.process_index() == 0 or np.allclose(result, len(data), rtol=1e-3)
main()
print("passed")
"""
    check(run("--replace-jax", "-n", 2, sys.executable, "-c", program), 2)


def test_peers_do_not_wait_for_a_process_that_exits():
    program = f"""{BEGIN}
process_allgather(1)
if jax.process_index() == 1:
    sys.exit("no data on this host")
try:
    process_allgather(1)
except Exception as error:
    print("passed" if "left" in str(error) else error)
"""
    check(run("--replace-jax", "-n", 2, sys.executable, "-c", program), 1, code=1)
