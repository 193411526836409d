"""A job whose hosts let in one mapped TCP port, or nothing, starts, trains and admits a newcomer."""

import shlex
import shutil
import sys
from pathlib import Path

import pytest
from support.launch import check_command
from support.namespaces import Hosts, missing

WORKER = str(Path(__file__).parents[2] / "workers" / "mapped_ports.py")
LACKING = missing() or ("" if shutil.which("nft") else "mapping ports needs nft")
pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

# The outer port does not lead back inside, as with many routers.
RULES = """table ip mapped {
  chain outer { type nat hook prerouting priority -100; tcp dport %d redirect to :5000; }
  chain inner {
    type filter hook input priority 0; policy drop
    iif lo accept; meta l4proto udp drop; ct state established accept; ct status dnat accept
  }
}
"""


@pytest.mark.slow
@pytest.mark.parametrize("calls_out", [None, 1], ids=["all mapped", "a member calls out"])
def test_one_mapped_port_a_host(calls_out):
    pytest.importorskip("torch")
    job = {"WORLD_SIZE": 3, "MASTER_ADDR": "10.231.0.1", "MASTER_PORT": 40000}
    ranks = [(0, job | {"RANK": 0}), (0, job | {"RANK": 1}), (1, job | {"RANK": 2})]
    ranks.append((2, {"PYCOLL_JOIN": "10.231.0.1:40000/join1"}))
    with Hosts(3) as hosts:
        for host in range(3):
            rules = RULES % (1 if host == calls_out else 40000 + host)
            check_command(hosts.on(host, ["nft", "-f", "-"]), input=rules)
        lines = []
        for host, env in ranks:
            if host != calls_out:
                env = env | {"PYCOLL_PORT": 5000, "PYCOLL_ADDRESS": f"10.231.0.{host + 1}:{40000 + host}"}
            words = ["env", *(f"{name}={value}" for name, value in env.items()), sys.executable, WORKER, "4"]
            lines.append(shlex.join(hosts.on(host, words)))
        env = {"PYCOLL_SECRET": "ours", "PYCOLL_HEARTBEAT": "60", "OMP_NUM_THREADS": "1"}
        result = hosts.run(["sh", "-c", " & ".join([*lines, "wait"])], 120, env)
    sums = [line for line in result.stdout.splitlines() if line.startswith("sum")]
    assert len(sums) == 4 and len(set(sums)) == 1 and "Traceback" not in result.stderr, result
    assert "fetched True monitors 2" in result.stdout, result
