"""The doctor's advice that needs root, followed in namespaces of the test's own: the machine stays as it is."""

import json
import os
import shlex
import shutil
import subprocess
import sys

import pytest
from support.launch import run_command

from pycoll.cli.doctor.check import as_root
from pycoll.cli.doctor.check_machine import THP

UNSHARE = ["unshare", "--mount", "--net"]
ASK = """
import dataclasses, json, sys
from pycoll.cli.doctor import check_hosts, check_machine, hosts_rank
print(json.dumps(dataclasses.asdict(eval(sys.argv[1]))))
"""
# The check of a host 50 ms and 1 Gbit/s away. Our end is as the kernel says here, and the other has an MTU of 1500.
FAR = (
    "check_hosts.line_of('near', 'far', hosts_rank.Route("
    "hosts_rank.end_towards('127.0.0.1'), hosts_rank.End(1500, True, 1 << 30), 0.05, 125e6, 125e6, 0))"
)


class Machine:
    """The mounts and the network of the process `pid`."""

    def __init__(self, pid):
        self.enter = ["nsenter", f"--target={pid}", "--mount", "--net", "sh", "-ec"]

    def run(self, command):
        return run_command([*self.enter, command], 100)

    def prepare(self, command):
        if (done := self.run(command)).returncode:
            pytest.skip(f"not possible here: {command}: {done.stderr.strip()}")

    def type(self, command):
        done = self.run(command)
        assert done.returncode == 0, done
        return done.stdout

    def ask(self, check, before=""):
        return json.loads(self.type(f"{before} {shlex.join([sys.executable, '-c', ASK, check])}"))

    def fix_for(self, check, before=""):
        said = self.ask(check, before)
        assert said["status"] != "ok", said
        return said["fix"]

    def assert_ok(self, check, before=""):
        said = self.ask(check, before)
        assert said["status"] == "ok", said


@pytest.fixture
def machine():
    if os.geteuid() or not all(map(shutil.which, ("unshare", "nsenter"))):
        pytest.skip("needs root, unshare and nsenter")
    # It lives until its input is closed, and speaks only once it has its namespaces.
    with subprocess.Popen([*UNSHARE, "sh", "-c", "echo; read _"], stdin=-1, stdout=-1) as holder:
        if not holder.stdout.readline():
            pytest.skip("this machine forbids namespaces")
        made = Machine(holder.pid)
        made.prepare("mount -t sysfs none /sys; ip link set lo up")
        yield made


def test_an_interface_that_is_down(machine):
    machine.prepare("ip link add eth0 type veth peer name cable; ip link set cable up")
    machine.type(machine.fix_for("check_machine.network()[0]"))
    machine.type("timeout 30 sh -c 'until grep -qx up /sys/class/net/eth0/operstate; do sleep 0.05; done'")
    machine.assert_ok("check_machine.network()[0]")


@pytest.mark.parametrize(("line", "setting"), [(0, "enabled"), (1, "shmem_enabled")])
def test_huge_pages(machine, line, setting):
    """No namespace has this setting for itself: a file stands in for it, and must get a word that the kernel offers."""
    file, check = THP / setting, f"check_machine.huge_pages()[{line}]"
    machine.prepare(f"test -e {file}; mount -t tmpfs none {THP}; mount --bind /dev/null /proc/meminfo")
    assert "tee" not in machine.fix_for(check)  # as if the kernel had none
    machine.type(f"echo '[never]' >{file}; mount -o remount,ro {THP}")
    assert "on the host" in machine.fix_for(check)
    machine.type(f"mount -o remount,rw {THP}")
    machine.type(machine.fix_for(check))
    word = machine.type(f"cat {file}").strip()
    assert word in [each.strip("[]") for each in file.read_text().split()]
    machine.type(f"echo '[{word}]' >{file}")
    machine.assert_ok(check)


def test_the_quota_of_the_control_group(machine):
    """A file stands in for it."""
    machine.prepare("mount -t tmpfs none /sys/fs/cgroup")
    machine.type("echo 100000 100000 >/sys/fs/cgroup/cpu.max")
    assert machine.fix_for("check_machine.cores(2)") == "pycoll run -n 1 ..."
    machine.assert_ok("check_machine.cores(1)")


@pytest.mark.slow
def test_a_sibling_whose_memory_is_closed(machine, tmp_path):
    """setpriv takes away the capability that Docker does. Without it, memory of an undumpable process is closed."""
    (tmp_path / "sitecustomize.py").write_text("import ctypes; ctypes.CDLL(None).prctl(4, 0, 0, 0, 0)  # SET_DUMPABLE")
    granted = f"PYTHONPATH={tmp_path}"
    denied = f"{granted} setpriv --bounding-set -sys_ptrace --inh-caps -sys_ptrace"
    machine.prepare(f"setpriv --dump | grep -q sys_ptrace; {denied} true")
    assert "--cap-add SYS_PTRACE" in machine.fix_for("check_machine.shared_memory()", denied)
    assert "shared by processes" in machine.ask("check_machine.shared_memory()", granted)["found"]


def test_a_name_that_leads_nowhere(machine, tmp_path):
    machine.prepare(f"touch {tmp_path}/hosts; mount --bind {tmp_path}/hosts /etc/hosts")
    check = "check_hosts.name_of('me@far.invalid')"
    line = machine.fix_for(check).removeprefix("add it to /etc/hosts: ")
    (tmp_path / "hosts").write_text(line.replace("ADDRESS", "192.0.2.1") + "\n")
    machine.assert_ok(check)


def test_mtu_and_then_buffers(machine):
    machine.prepare("sysctl -w net.ipv4.tcp_wmem='4096 16384 65536'")
    machine.type(machine.fix_for(FAR).replace("DEVICE", "lo"))
    fix = machine.fix_for(FAR)
    assert fix.startswith("sysctl")
    machine.type(fix)
    machine.assert_ok(FAR)


def test_mtus_may_differ_across_a_router(machine):
    machine.prepare("ip link add vpn mtu 1420 type veth peer name wire; ip link set wire up; ip link set vpn up")
    machine.type("ip address add 10.231.0.1/24 dev vpn; ip route add 10.231.1.0/24 via 10.231.0.2")
    near = FAR.replace("0.05", "1e-4")
    said = machine.ask(near.replace("127.0.0.1", "10.231.1.2"))
    assert said["status"] == "ok" and "MTU 1420" in said["found"], said
    assert machine.fix_for(near.replace("127.0.0.1", "10.231.0.2")) == "ip link set DEVICE mtu 1420  # on far"


def test_others_are_told_to_use_sudo(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert as_root("ip link") == "sudo ip link"
