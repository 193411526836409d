"""Libraries that read torchrun's variables find their ranks under `pycoll run`, on two hosts of two."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.commands import PYCOLL
from support.launch import IMPORTS_TORCH, available
from support.namespaces import LAUNCHER, Hosts, missing
from support.waiting import DEADLINE

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
SCRIPT = Path(__file__).parents[1] / "applications" / "scripts" / "on_two_hosts.py"
BY_MPI = pytest.param("mpi", 1, marks=pytest.mark.skipif(not available("mpi"), reason="no mpirun"))


@pytest.mark.slow
@pytest.mark.parametrize(("launcher", "every"), [("env", 1), ("env", 2), BY_MPI])
@pytest.mark.parametrize("library", ["lightning", "accelerate", "transformers"])
def test_four_ranks_train_one_model(library, launcher, every, tmp_path, monkeypatch):
    if not find_spec(library):
        pytest.skip(f"no {library}")
    monkeypatch.chdir(tmp_path)
    with Hosts(2) as hosts:
        line = [*PYCOLL, "run", "-q", "--launcher", launcher, "--ssh", LAUNCHER, "--bind", "none"]
        line += ["--sync-every", str(every)]
        line += ["-n", "4", "--hosts", ",".join(f"{name}:2" for name in hosts.names), str(SCRIPT), library]
        done = hosts.run(hosts.on(0, line), 4 * DEADLINE, IMPORTS_TORCH | {"PRTE_MCA_plm_ssh_agent": LAUNCHER})
    found = dict(re.findall(r"place: (.*) weights: (\S+)", done.stdout))
    assert done.returncode == 0 and found.keys() == {"0 0 4", "1 1 4", "2 0 4", "3 1 4"}, done
    assert len(set(found.values())) == 1 and ("2 hosts exchange every 2 steps" in done.stdout + done.stderr) == (
        every == 2
    )
