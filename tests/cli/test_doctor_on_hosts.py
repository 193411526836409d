"""`pycoll doctor --hosts`, on network namespaces."""

import json
import re
import shlex
import sys

import pytest
from support.commands import PYCOLL
from support.launch import check_command
from support.namespaces import LAUNCHER, Hosts, missing
from support.waiting import DEADLINE

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")


def doctor(hosts, on_last="", last=""):
    """Its exit code and checks. on_last: commands for the last host's shell. last: an alias that only ssh knows."""
    names = [*hosts.names[:-1], last or hosts.names[-1]]
    on_its_host = f'exec {LAUNCHER} {hosts.names[-1]} {shlex.quote(on_last)} "$2"'
    ssh = shlex.join(["sh", "-c", f'[ "$1" != {names[-1]} ] || {on_its_host}; exec {LAUNCHER} "$@"', "ssh"])
    result = hosts.run(hosts.on(0, [*PYCOLL, "doctor", "--json", "--ssh", ssh, "--hosts", ",".join(names)]), DEADLINE)
    assert result.stdout, result
    return result.returncode, json.loads(result.stdout)


@pytest.mark.slow
def test_a_vpn_to_a_host_whose_names_do_not_resolve():
    with Hosts(2, "100mbit") as hosts:
        for name in hosts.names:
            check_command(["ip", "-n", name, "link", "set", "eth0", "mtu", "1420"])
        code, checks = doctor(hosts, "hostname rented-box;", last="alias")
    (line,) = [check for check in checks if check["name"] == f"{hosts.names[0]} - alias"]
    assert code == 0 and line["status"] == "ok" and "MTU 1420," in line["found"], checks


@pytest.mark.slow
def test_the_first_hosts_slow_uplink_is_not_laid_on_the_others():
    with Hosts(3, "100mbit") as hosts:
        slow = "qdisc replace dev eth0 root tbf rate 4mbit burst 16kb latency 50ms"
        check_command(["tc", "-n", hosts.names[0], *slow.split()])
        _, checks = doctor(hosts)
    said = "\n".join(check["found"] for check in checks)
    # A busy machine can only slow links down: bench/run.py shaped_links holds the rates to those that were set.
    assert [0 < float(rate) < 5 for rate in re.findall(r"([\d.]+) Mbit/s out", said)] == [True, True], said
    assert f"host {hosts.names[0]} sends" in said, said
    assert all(float(rate) > 5 for rate in re.findall(r"receives ([\d.]+) Mbit/s", said)), said


def test_a_name_that_ssh_does_not_know_either():
    with Hosts(2) as hosts:
        code, checks = doctor(hosts, "exit 255;", last="alias")
    failed = [check["found"] for check in checks if check["status"] == "fail"]
    assert code == 1 and "cannot resolve" in failed[0] and "host alias: the remote shell cannot" in failed[1], checks


@pytest.mark.cold
def test_the_host_without_python_is_named():
    with Hosts(2) as hosts:
        code, checks = doctor(hosts, f"mount -t tmpfs none {sys.prefix}/bin;")
    (failed,) = [check["found"] for check in checks if check["status"] == "fail"]
    assert code == 1 and failed.startswith(f"host {hosts.names[1]}: Python is missing at {sys.executable}"), checks
