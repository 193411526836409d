"""Keras on its three backends, by `make keras-test`. The name keeps it out of the suites that have no Keras."""

import functools
import itertools
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.federations import identities
from support.launch import check_command

from pycoll.runtime.control.sockets import free_port

RANKS = Path(__file__).with_name("ranks.py")
WITH_SUPPORT = os.pathsep.join(filter(None, [str(RANKS.parents[1]), os.environ.get("PYTHONPATH")]))
BACKENDS = ("tensorflow", "jax", "torch")
ALL = re.findall(r"^def (\w+)\(\):", RANKS.read_text(), re.MULTILINE)
# A framework compiles each model anew, so CI runs all cases only on torch, which compiles none.
QUICK = ["an_unbuilt_model_starts_from_rank_0", "a_loop_of_ones_own", "the_stored_sample_loads", "a_dead_rank_is_named"]
IS_QUICK = os.environ.get("PYCOLL_TEST_QUICK") == "1"
STARTS = {(backend, 2): ALL if backend == "torch" or not IS_QUICK else QUICK for backend in BACKENDS}
STARTS |= {} if IS_QUICK else {(backend, 4): ALL[:3] for backend in BACKENDS}

# modes.py explains these names.
MODES = ("compiled", "uncompiled", "eager")
CODECS = ("dense", "int8", "auto", "reset", "auto_reset")
LOOPS = ("fit", "accumulation", "loss_scale", "all_with_fewer_batches")
TABLE = [
    *itertools.product(BACKENDS[:2], MODES, CODECS, LOOPS),
    *itertools.product(["torch"], MODES[1:], CODECS, LOOPS),
    *itertools.product(["torch"], ["compiled"], CODECS, LOOPS[-1:]),  # It takes long to compile a model.
    *itertools.product(BACKENDS, ("compiled", "eager"), CODECS, ["own_loop"]),
    *itertools.product(BACKENDS[:2], ["compiled"], CODECS, ["own_branch"]),
    *itertools.product(BACKENDS, ["compiled"], ["dense"], ["fit_after_eager_step"]),
]
ROWS = [("jax", "eager", "auto", "fit"), ("jax", "eager", "auto_reset", "own_loop")] if IS_QUICK else TABLE


def variables_of(backend):
    # Over TCP, since ranks that share memory use no codec. The frameworks would look for a cloud's metadata service.
    env = {"KERAS_BACKEND": backend, "PYCOLL_TRANSPORT": "tcp", "PYCOLL_HEARTBEAT": "120", "JAX_PLATFORMS": "cpu"}
    return env | {"NO_GCE_CHECK": "true", "TPU_SKIP_MDS_QUERY": "1"}


def run(backend, ranks, *arguments, **variables):
    command = [sys.executable, "-m", "pycoll.cli", "run", "-q", "-n", str(ranks), *map(str, arguments)]
    done = check_command(command, 550, env=os.environ | variables_of(backend) | variables)
    return done.stdout


@pytest.fixture(scope="module")
def folder_of(tmp_path_factory):
    @functools.cache
    def start(backend, ranks):
        folder = tmp_path_factory.mktemp(backend)
        output = run(backend, ranks, RANKS, folder, *STARTS[backend, ranks])
        assert re.findall(r"rank 0 at \d+ s: (\w+)", output) == STARTS[backend, ranks]
        return folder

    return start


@pytest.mark.parametrize(("backend", "ranks", "case"), [(*start, case) for start in STARTS for case in STARTS[start]])
def test_case(folder_of, backend, ranks, case):
    failures = [file.read_text() for file in folder_of(backend, ranks).glob(f"{case}.*")]
    assert not failures, failures[0]


@pytest.fixture(scope="module")
def outcomes_of(tmp_path_factory):
    @functools.cache
    def start(backend, mode):
        folder = tmp_path_factory.mktemp(backend)
        rows = ["-".join(row[1:]) for row in ROWS if row[:2] == (backend, mode)]
        run(backend, 2, RANKS.with_name("modes.py"), folder, *rows)
        return folder

    return start


@pytest.mark.parametrize(("backend", "mode", "codec", "loop"), ROWS)
def test_each_mode_takes_the_right_steps(outcomes_of, backend, mode, codec, loop):
    for rank in range(2):
        outcome = (outcomes_of(backend, mode) / f"{mode}-{codec}-{loop}.{rank}").read_text()
        assert outcome == "passed", outcome


@pytest.mark.parametrize("backend", BACKENDS[2:] if IS_QUICK else BACKENDS)
def test_the_checkpoints_of_releases_go_on(backend):
    stored = RANKS.parents[1] / "released"
    releases = [folder.parent for folder in stored.glob("*/keras")]
    assert releases
    run(backend, 2, stored / "keras_weights.py", "read", *releases)


@pytest.mark.parametrize("backend", BACKENDS[2:] if IS_QUICK else BACKENDS)
def test_error_reset_with_several_ranks_on_a_host(backend, tmp_path):
    run(backend, 4, RANKS.with_name("two_hosts.py"), tmp_path)
    assert len(list(tmp_path.glob("*.weights.h5"))) == 4


@pytest.mark.parametrize("backend", BACKENDS[1:2] if IS_QUICK else BACKENDS)
def test_the_example_learns(backend):
    output = run(backend, 2, RANKS.parents[2] / "examples" / "keras_digits.py", "--epochs", 5, "--codec", "int8")
    assert float(re.search(rf"{backend}, 2 ranks: test accuracy (\S+)%", output)[1]) > 90


@pytest.mark.parametrize("backend", BACKENDS[2:] if IS_QUICK else BACKENDS)
def test_the_guides_lines_train_one_model(backend):
    run(backend, 2, RANKS.with_name("guide.py"), PYTHONPATH=WITH_SUPPORT)


@pytest.mark.parametrize(("backend", "ranks"), [("torch", 3)] if IS_QUICK else [*itertools.product(BACKENDS, (2, 3))])
def test_drawn_programs_equal_one_process(backend, ranks, tmp_path):
    count = 6 if IS_QUICK else 50
    first = (BACKENDS.index(backend) * 2 + ranks - 2) * 50
    output = run(backend, ranks, RANKS.with_name("differential.py"), tmp_path, first, count)
    assert f"{count} of {count} programs agree" in output


FEDERATIONS = [*itertools.product(BACKENDS, ("federation.py", "federation_metrics.py"))]


@pytest.mark.parametrize(("backend", "program"), [FEDERATIONS[i] for i in (1, 2, 4)] if IS_QUICK else FEDERATIONS)
def test_a_federation_saves_what_it_reports(backend, program, tmp_path):
    assert "federated" in run(backend, 3, RANKS.with_name(program), tmp_path, PYTHONPATH=WITH_SUPPORT)


@pytest.mark.skipif(IS_QUICK, reason="five processes compile the model")
def test_the_deployed_example_has_the_reports_of_its_simulation(tmp_path):
    example, keys, port = RANKS.parents[2] / "examples" / "federated_keras.py", identities(tmp_path), free_port()
    federate = [sys.executable, "-m", "pycoll.cli", "federate"]
    options = {"env": os.environ | variables_of("jax")}
    with ExitStack() as stack:
        for name in "abcd":
            join = [*federate, "join", "--server", f"127.0.0.1:{port}", "--identity", keys / name, example]
            stack.callback(stack.enter_context(subprocess.Popen(join, **options)).kill)
        serve = ["serve", "--host", "127.0.0.1", "--port", port, "--parties", "a,b,c,d", "--identity", keys / "server"]
        done = check_command([*federate, *map(str, serve), "--least", "4", str(example)], 500, **options)
    deployed, simulated = (re.findall(r"accuracy (\S+)%", text) for text in (done.stdout, run("jax", 1, example)))
    assert deployed == simulated and len(deployed) < 30 and float(deployed[-1]) >= 95


def test_the_oldest_keras(tmp_path):
    """On torch, since the other frameworks are much newer than this release."""
    variables = {"PYTHONPATH": str(Path(sys.prefix, "oldest"))}
    program = "import keras, pycoll.keras.optimizer as o; assert keras.__version__ == o._OLDEST + '.0'"
    run("torch", 1, sys.executable, "-c", program, **variables)
    cases = [case for case in ALL if not case.startswith("clipping")]  # It needs steps_per_execution on torch.
    run("torch", 2, RANKS, tmp_path, *cases, **variables)
    assert not [file.read_text() for case in ALL for file in tmp_path.glob(f"{case}.*")]


@pytest.mark.parametrize("ranks", [2, 4][: 2 - IS_QUICK])
def test_case_of_each_loop_ends_near_dense_training(ranks, tmp_path):
    run("torch", ranks, RANKS.with_name("loops.py"), ranks, tmp_path)
