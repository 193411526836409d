"""One `pycoll run` of the example, and what its ranks have logged."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).parent
SHELL = str(HERE / "shell.sh")
LEAST, GRACE, TIMEOUT = 2, 4, 12
PATIENCE = 90  # seconds for anything that is expected; a hung rank costs two timeouts and the grace period


class Violation(AssertionError):
    """A rule is broken."""


def require(holds, what):
    if not holds:
        raise Violation(what)


def lives(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] not in "ZX"
    return False


def send(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


class Launch:
    """slots: ranks by host name. folder: for its logs and orders, inside the folder of all machines."""

    def __init__(self, hosts, slots, folder, *, is_secure):
        self.hosts, self.slots, self.folder = hosts, slots, folder
        folder.mkdir()
        self.events, self._read, self.outsiders = [], 0, []
        self._work = folder.parent / "work"
        self._program = [str(HERE / "rank.py"), str(folder), "--every", "4", "--steps", "100000"]
        self._env = os.environ | {"MACHINES": str(folder.parent), "PYCOLL_METRICS": "127.0.0.1:9500"}
        self._env |= {"PYCOLL_SECRET": "the secret of all these machines", "PYCOLL_TIMEOUT": str(TIMEOUT)}
        self._env |= {"PYCOLL_TEST_IMPORTS_TORCH": "1"}
        self.audit = f"audit-{folder.name}" if is_secure else ""
        where = ",".join(f"{name}:{count}" for name, count in slots.items())
        line = [sys.executable, "-m", "pycoll.cli", "run", "--ssh", SHELL, "--hosts", where, "--grace", str(GRACE)]
        line += ["--elastic", f"{LEAST}:{sum(slots.values())}", *(["--secure", "--audit", self.audit] * is_secure)]
        # The launcher needs the hosts' names, but is on none of them, so it outlives each.
        self.process = self._start(hosts.on(hosts.count - 1, [*line, *self._program]))

    def _start(self, line):
        with (self.folder / "output").open("a") as output:
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, "start_new_session": True}
            return subprocess.Popen(line, env=self._env, cwd=self._work, **options)

    def join(self, host):
        """Starts a rank by hand, as on a machine that was rented later."""
        addresses = ",".join(each["address"] for each in self.members())
        secure = ["PYCOLL_SECURE=1", f"PYCOLL_AUDIT={self.audit}"] if self.audit else []
        line = shlex.join(["env", f"PYCOLL_JOIN={addresses}", *secure, sys.executable, *self._program])
        self.outsiders.append(self._start([SHELL, host, f"cd {self._work} && exec {line}"]))

    def order(self, name, text=""):
        (self.folder / "draft").write_text(str(text))
        (self.folder / "draft").replace(self.folder / name)

    def logged(self, event):
        with contextlib.suppress(FileNotFoundError), (self.folder / "events").open() as file:
            file.seek(self._read)
            whole = file.read().rpartition("\n")[0]
            self._read += len(whole) + bool(whole)
            self.events += map(json.loads, whole.splitlines())
        return [each for each in self.events if each["event"] == event]

    def step(self):
        return max((each["step"] for each in self.logged("step")), default=-1)

    def members(self):
        """The last record of each rank that is a member at the latest step."""
        last = {each["member"]: each for each in self.logged("step")}
        latest = max(last.values(), key=lambda each: each["step"], default={"members": []})
        return [last[member] for member in latest["members"] if member in last]

    def pids_on(self, host):
        listed = subprocess.run(["ip", "netns", "pids", host], capture_output=True, text=True, check=True, timeout=30)
        return list(map(int, listed.stdout.split()))

    def until(self, holds, what):
        deadline = time.monotonic() + PATIENCE
        while not holds():
            require(self.process.poll() is None, f"the launcher ended with {self.process.returncode} before {what}")
            require(time.monotonic() < deadline, f"{PATIENCE} s passed before {what}")
            time.sleep(0.05)

    def await_training(self, counts, without=()):
        """Until so many members on each host, other than those processes, have taken some steps together."""
        wanted = sorted(host for host, count in counts.items() for _ in range(count))

        def is_whole():
            members = self.members()
            is_known = members and all(len(each["members"]) == len(members) for each in members)
            return (
                is_known
                and sorted(each["host"] for each in members if each["pid"] not in without) == wanted
                and (len(members) == len(wanted))
            )

        self.until(is_whole, f"the members were on {wanted}")
        step = self.step()
        self.until(lambda: self.step() > step + 1, "training went on")

    def await_end(self, code, spared=()):
        """spared: hosts that the launcher cannot reach."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(PATIENCE)
        require(self.process.returncode == code, f"the launcher's exit code is {self.process.returncode}, not {code}")
        last = max(each["time"] for each in (*self.logged("step"), *self.logged("close")))
        late = time.time() - last
        require(late < 2 * TIMEOUT + GRACE + 15, f"the launcher ended {late:.0f} s after the last step")
        own = [each for each in self.logged("start") if each["host"] not in spared]
        deadline = time.monotonic() + GRACE + 10
        while left := [each["pid"] for each in own if lives(each["pid"])]:
            require(time.monotonic() < deadline, f"the ranks with the pids {left} outlive the launcher")
            time.sleep(0.05)

    def close(self):
        for host in self.slots:
            send(self.pids_on(host), signal.SIGKILL)
        for process in (self.process, *self.outsiders):
            process.kill()
            process.wait()
        self.logged("")
