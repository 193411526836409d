"""The launch commands of the docs, typed on two test hosts, and `pycoll run` over a real sshd.

Slurm, Kubernetes and Docker are not here; tests/slurm has a real Slurm.
In place of `srun`, `kubectl apply` and `docker compose up`, a process is started on a host for each task, pod or
container, with the variables that it would have.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from support.launch import available, check_command, mpi_kind
from support.namespaces import LAUNCHER, Hosts, missing
from support.snippets import ROOT
from support.waiting import DEADLINE, until

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")

SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
PAGE = (ROOT / "docs" / "reference" / "launching.md").read_text()
TABLE = PAGE.partition("| launcher | command |")[2].partition("\n\n")[0]
COMMANDS = dict(re.findall(r"^\| ([^|]+) \| `([^`]+)` \|", TABLE, re.MULTILINE))
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
TRAIN = """import pycoll
import numpy as np
comm = pycoll.init(ARGUMENTS)
total = comm.allreduce(np.ones(1))[0]
if comm.rank == 0:
    print(f"sum {total:g} on {len(set(comm.hosts))} hosts")
comm.barrier()
"""


@pytest.fixture(scope="module")
def hosts():
    with Hosts(2) as made:
        yield made


@pytest.fixture
def typed(hosts, tmp_path, monkeypatch):
    """Types lines at the same time, each on its host, where `node` begins the hosts' names; all that they print."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{PATH}")
    monkeypatch.setenv("PYCOLL_HEARTBEAT", "30")
    Path("train.py").write_text(TRAIN.replace("ARGUMENTS", ""))

    def type_lines(*lines):
        named = [(host, re.sub(r"\bnode(?=[\d\[])", hosts.group, line)) for host, line in lines]
        start = "".join(f'{shlex.join(hosts.on(host, ["sh", "-c", line]))} & all="$all $!"\n' for host, line in named)
        result = hosts.run(["sh", "-ec", f"{start}for one in $all; do wait $one; done"], 2 * DEADLINE)
        assert result.returncode == 0, result
        return result.stdout

    return type_lines


def script(name, text):
    Path(name).write_text(f"#!/bin/sh\n{text}\n")
    Path(name).chmod(0o755)


def test_every_command_of_the_table_has_a_test():
    by_pycoll = {"one machine", "several machines and ssh", "the same from a file"}
    assert COMMANDS.keys() == by_pycoll | {"torchrun", "Slurm", "mpirun", "a launcher of your own", "by hand"}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("row", "wanted"),
    [
        ("one machine", "sum 4 on 1 hosts"),
        ("several machines and ssh", "sum 8 on 2 hosts"),
        ("the same from a file", "sum 2 on 2 hosts"),
    ],
)
def test_pycoll_run(row, wanted, typed, hosts):
    script("ssh", f'exec "{LAUNCHER}" "$@"')
    Path("hosts").write_text(f"localhost\n{hosts.names[1]}\n")
    assert wanted in typed((0, COMMANDS[row]))


@pytest.mark.slow
@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_torchrun(typed):
    line = COMMANDS["torchrun"].replace("--nproc-per-node 4", "--nproc-per-node 1")  # Each rank would import torch.
    assert "sum 2 on 2 hosts" in typed((0, line), (1, line))


def test_by_hand(typed):
    lines = [(rank // 4, COMMANDS["by hand"].replace("RANK=3", f"RANK={rank}")) for rank in range(8)]
    assert "sum 8 on 2 hosts" in typed(*lines)


def test_a_launcher_of_your_own(typed, hosts):
    arguments = re.fullmatch(r"pycoll\.init\((.*)\)", COMMANDS["a launcher of your own"])[1].replace(
        "node", hosts.group
    )
    for rank in range(8):
        Path(f"train{rank}.py").write_text(TRAIN.replace("ARGUMENTS", arguments.replace("rank=3", f"rank={rank}")))
    assert "sum 8 on 2 hosts" in typed(*((rank // 4, f"python train{rank}.py") for rank in range(8)))


def test_srun(typed):
    script("srun", 'export SLURM_STEP_NUM_TASKS=$2\nshift 2\nexec "$@"')
    task = "SLURM_JOB_ID=7 SLURM_STEP_NODELIST='node[0-1]' SLURM_PROCID"
    assert "sum 8 on 2 hosts" in typed(*((rank // 4, f"{task}={rank} {COMMANDS['Slurm']}") for rank in range(8)))


@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun")
def test_mpirun_inside_a_slurm_job(typed, hosts):
    """The ranks inherit the variables of the srun that has started mpirun's daemons, one on each host."""
    daemons = f"SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=2 SLURM_STEP_NODELIST={hosts.group}[0-1]".split()
    mpirun, option, ranks, *words = COMMANDS["mpirun"].split()
    assert (mpirun, option) == ("mpirun", "-n")
    result = hosts.run(hosts.ranks(Path(sys.prefix), int(ranks) // 2, ["env", *daemons, *words]), 2 * DEADLINE)
    assert result.returncode == 0 and "sum 8 on 2 hosts" in result.stdout, result


@pytest.mark.skipif(mpi_kind() != "openmpi", reason="names the remote shell as Open MPI takes it")
def test_pycoll_run_by_mpirun_without_ulfm(typed):
    line = "pycoll run --launcher mpi --ulfm off --bind none --tag --hosts localhost,node1 train.py"
    assert "[0] sum 2 on 2 hosts" in typed((0, f"PRTE_MCA_plm_ssh_agent={LAUNCHER} {line}"))


def example(name):
    return pytest.importorskip("yaml").safe_load((ROOT / "examples" / "launch" / name).read_text())


def contained(variables):
    """The line of a container that has these variables, of which the first one's name is that of the first host."""
    filled = {"MASTER_ADDR": "node0", "PYCOLL_SECRET": "from the platform's store", "XDG_CONFIG_HOME": "/dev/shm"}
    assert "PYCOLL_SECRET" in variables
    words = [f"{name}={value}" for name, value in (variables | filled).items()]
    return shlex.join(["env", *words, "python", "train.py"])


def test_docker_compose(typed):
    services = example("compose.yaml")["services"].values()
    assert "sum 2 on 2 hosts" in typed(*enumerate(contained(service["environment"]) for service in services))


def test_kubernetes(typed):
    job = example("kubernetes.yaml")["spec"]["replicatedJobs"][0]["template"]["spec"]
    variables = {each["name"]: each.get("value") for each in job["template"]["spec"]["containers"][0]["env"]}
    pods = [(i % 2, contained(variables | {"JOB_COMPLETION_INDEX": i})) for i in range(job["completions"])]
    assert "sum 4 on 2 hosts" in typed(*pods)


# ---- A real sshd

PRE_EMPTED = """
import os, signal, subprocess, time
import numpy as np, pycoll
comm, stop = pycoll.init(), np.zeros(1)
signal.signal(signal.SIGTERM, lambda *_: stop.fill(1))
worker = subprocess.Popen(["sleep", "600"])
comm.barrier()
print("ready", os.environ["PYCOLL_RUN_KEY"], os.environ["DATA"], "SSH_CONNECTION" in os.environ, worker.pid)
while not comm.allreduce(stop.copy(), op="min")[0]:
    time.sleep(0.01)
print("saved on", len(set(comm.hosts)), "hosts; worker", worker.poll())
"""


@pytest.fixture
def ssh(hosts, tmp_path_factory):
    """The value of --ssh for an sshd on each host, which it knows as `first` and `second`."""
    folder = tmp_path_factory.mktemp("ssh")
    for key in ("host", "user"):
        check_command(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], DEADLINE)
    (folder / "known").write_text(f"* {(folder / 'host.pub').read_text()}")
    (folder / "server").write_text(
        f"HostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\nAuthenticationMethods publickey\n"
        f"StrictModes no\nUsePAM no\nPidFile none\nPermitUserRC no\nSetEnv HOME={folder}\n"
    )
    (folder / "client").write_text(
        "Host first\nHostName 10.231.0.1\nHost second\nHostName 10.231.0.2\nHost *\nBatchMode yes\nIdentityAgent none\n"
        f"IdentityFile {folder}/user\nUserKnownHostsFile {folder}/known\nKexAlgorithms curve25519-sha256\n"
    )
    servers = []
    try:
        for host in range(2):
            # The folder that sshd wants is made in the host's own mount namespace.
            serve = f"exec {SSHD} -D -f {folder}/server -E {folder}/log{host} -o ListenAddress=10.231.0.{host + 1}"
            line = ["sh", "-ec", f"mount -t tmpfs tmpfs /run; mkdir -m 755 /run/sshd; {serve}"]
            (folder / f"log{host}").touch()
            servers.append(subprocess.Popen(hosts.on(host, line)))
            until(lambda host=host: "listening" in (folder / f"log{host}").read_text() or servers[-1].poll())
            assert servers[-1].poll() is None, (folder / f"log{host}").read_text()
        yield f"ssh -T -F {folder}/client"
    finally:
        for server in servers:
            server.terminate()
            server.wait(DEADLINE)


def command_lines():
    found = b""
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            found += file.read_bytes()
    return found.decode(errors="replace")


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.skipif(not (SSHD and shutil.which("ssh")), reason="no sshd (Debian: apt-get install openssh-server)")
@pytest.mark.parametrize("first", ["localhost", "first"])
def test_over_a_real_sshd(first, ssh, hosts, tmp_path):
    (tmp_path / "train.py").write_text(PRE_EMPTED)
    token, said = os.urandom(8).hex(), tmp_path / "said"
    run = ["pycoll", "run", "--ssh", ssh, "--hosts", f"{first},second", "--grace", "60", "--env", "DATA"]
    env = os.environ | {"PATH": PATH, "DATA": token, "PYCOLL_HEARTBEAT": "30"}
    with said.open("w") as file:
        job = subprocess.Popen(hosts.on(0, [*run, "python", "train.py"]), cwd=tmp_path, env=env, stdout=file)
    try:
        until(lambda: len(re.findall("ready .*\n", said.read_text())) == 2 or job.poll() is not None)
        keys, tokens, by_ssh, workers = zip(
            *(line.split()[2:] for line in sorted(said.read_text().splitlines())), strict=True
        )
        assert len(keys[0]) >= 16 and keys[0] == keys[1] and tokens == (token, token) and by_ssh[1] == "True"
        shown = command_lines()
        assert "--keys-by-input" in shown and keys[0] not in shown and token not in shown
    finally:
        job.terminate()
        code = job.wait(2 * DEADLINE)
    assert code == 128 + signal.SIGTERM and said.read_text().count("saved on 2 hosts; worker None") == 2
    until(lambda: not any(Path("/proc", pid, "cwd").exists() for pid in workers))
