"""A real Slurm on test hosts: two nodes, and a login host that runs the controller.

The programs are Debian's, which `make slurm-test` unpacks into .venv/slurm. They look for each other under /usr, so the
hosts see that folder on top of it. Slurm checks no credentials here, and only the test hosts can reach it.
"""

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.namespaces import Hosts
from support.waiting import DEADLINE, until

PACKAGES = Path(__file__).parents[2] / ".venv" / "slurm"
LOGIN = 2  # the host after the nodes
CPUS = 16  # that each node claims to have
CONFIGURATION = """
ClusterName=tests
SlurmctldHost={login}
SlurmUser=root
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=1
SlurmdParameters=config_overrides
MpiDefault=none
MailProg=/bin/true
KillWait=10
ReturnToService=2
TmpFS=/dev/shm/tmp
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool.%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
SlurmctldLogFile={folder}/controller.log
SlurmdLogFile={folder}/%n.log
NodeName={nodes} CPUs={cpus} Sockets=1 CoresPerSocket={cpus} ThreadsPerCore=1
PartitionName=all Nodes=ALL Default=YES State=UP
"""


class Slurm:
    def __init__(self, hosts, folder):
        self.hosts, self.folder, self.nodes = hosts, folder, hosts.names[:LOGIN]

    def on(self, host, line):
        """The command that runs a line of the shell on a host."""
        overlay = f"mount -t overlay overlay -o lowerdir={self.folder}/usr:{PACKAGES}/usr:/usr /usr"
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
        variables = [f"PATH={path}", f"SLURM_CONF={self.folder}/slurm.conf"]
        return self.hosts.on(host, ["env", *variables, "sh", "-c", f"{overlay} && {line}"])

    def run(self, line, host=LOGIN, seconds=2 * DEADLINE, **options):
        options = options or {"stdin": subprocess.DEVNULL}
        return subprocess.run(self.on(host, line), capture_output=True, text=True, timeout=seconds, **options)

    def processes(self):
        """The command lines of all that runs on the nodes, but for their daemons."""
        spaces = {Path("/run/netns", node).stat().st_ino for node in self.nodes}
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            try:
                if (process / "ns" / "net").stat().st_ino in spaces:
                    found.append((process / "cmdline").read_text(errors="replace").replace("\0", " "))
            except OSError:  # It has ended.
                continue
        return [line for line in found if not line.startswith("slurmd ")]

    def cancel_all(self):
        self.run("scancel --partition=all")
        until(lambda: not self.run("squeue --noheader").stdout)


@contextmanager
def running_slurm(folder):
    with Hosts(LOGIN + 1) as hosts, ExitStack() as stack:
        slurm = Slurm(hosts, folder)
        (folder / "usr" / "sbin").mkdir(parents=True)
        for daemon in ("slurmctld", "slurmd", "slurmstepd"):  # The packages' scripts would make these links.
            (folder / "usr" / "sbin" / daemon).symlink_to(f"{daemon}-wlm")
        for library in PACKAGES.glob("usr/lib/*/pmix2/lib/libpmix.so.2"):  # Slurm asks for the name in libpmix-dev.
            (link := folder / library.relative_to(PACKAGES).with_name("libpmix.so")).parent.mkdir(parents=True)
            link.symlink_to(library.name)
        values = {"login": hosts.names[LOGIN], "nodes": ",".join(slurm.nodes), "cpus": CPUS, "folder": folder}
        (folder / "slurm.conf").write_text(CONFIGURATION.format(**values))
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # Detection fails, since the hosts mount none.
        for host, daemon in ((LOGIN, "slurmctld"), *((node, "slurmd") for node in range(LOGIN))):
            quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
            process = subprocess.Popen(slurm.on(host, f"exec {daemon} -D"), **quiet)
            stack.callback(process.wait, DEADLINE)
            stack.callback(process.kill)
        until(lambda: slurm.run("sinfo --noheader --format='%D %T'").stdout == f"{LOGIN} idle\n")
        yield slurm
