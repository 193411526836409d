"""Identities, and secure jobs of forks on loopback that sum until they are told to stop."""

import contextlib
import io
import json
import mmap
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np

import pycoll
from pycoll import cli
from pycoll.comm import lifetime
from pycoll.runtime.control import secure_connection  # noqa: F401 (It is imported once, before ranks are forked.)
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.job_key import job_key
from pycoll.runtime.security import rank_guard  # noqa: F401
from support.namespaces import Forks
from support.waiting import DEADLINE, until

HERE = SimpleNamespace(enter=lambda _: None, address=lambda _: "127.0.0.1")
SECRET = "a secret that only these tests have"


def command(*words):
    """`pycoll WORDS` in this process: its exit code, and what it printed."""
    with contextlib.redirect_stdout(io.StringIO()) as said, contextlib.redirect_stderr(said):
        return cli.main(list(map(str, words))), said.getvalue()


def keys(*words):
    code, said = command("keys", *words)
    assert code == 0, said
    return said


def parties(folder, **roles):
    """Makes an authority in folder/ca, and an identity in folder/NAME for each."""
    if not (folder / "ca").exists():
        keys("ca", folder / "ca")
    for party, role in roles.items():
        keys("issue", folder / party, "--party", party, "--role", role, "--ca", folder / "ca")


def forks(settings, body, hosts=HERE, places=None):
    """A fork for each dict of variables, without "PYCOLL_" in front; body(rank)."""

    def run(rank):
        given = {"TRANSPORT": "tcp", "TIMEOUT": DEADLINE / 2, "HEARTBEAT": 30} | settings[rank]
        os.environ.update({f"PYCOLL_{name}": str(value) for name, value in given.items()})
        sys.argv = ["secure job"]
        body(rank)
        lifetime.close_all(None)
        if "AUDIT" in given:
            job_key().guard.audit.close()  # as at exit

    made = Forks(hosts, places or [0] * len(settings), run)
    made.port = free_port()
    return made


def ends(settings, body):
    with forks(settings, body) as ranks:
        return ranks.wait(DEADLINE)


def well(ended):
    assert all(end.returncode == 0 for end in ended), ended


def last_words(end):
    assert end.returncode == 1, end
    return end.stderr.splitlines()[-1]


def events(path, *kinds):
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    return [each for line in lines if line.endswith("\n") and (each := json.loads(line))["event"] in kinds]


class Job:
    """Inside a `with`, its ranks sum, check each sum, and admit newcomers. Each has the same audit log."""

    def __init__(self, folder, settings):
        self.folder, self.audit = folder, folder / "audit.jsonl"
        self.steps = np.frombuffer(mmap.mmap(-1, 64), np.int64)  # the latest that each member has the sum of
        self.forks = forks([{"AUDIT": self.audit} | each for each in settings], self.run)

    def __enter__(self):
        self.forks.__enter__()
        try:
            self.address = until(lambda: self._state() or not self._runs())["address"]
        except BaseException:
            self.forks.__exit__()
            raise
        return self

    def __exit__(self, kind, *_):
        (self.folder / "stop").touch()
        try:
            self.ends = self.forks.wait(5 if kind else DEADLINE)
            print(*(end.stderr for end in self.ends))
        finally:
            self.forks.__exit__()

    def goes_on(self, members):
        """Waits until these are the members, and have made further sums."""
        first = until(lambda: self._runs() and (state := self._state())["members"] == members and state)["step"]
        until(lambda: self._runs() and self._state()["step"] > first + 3)
        assert self._state()["members"] == members

    def run(self, _):
        comm = pycoll.init(on_failure="continue")
        for step in range(1 << 30):
            x = np.full(30_000, comm.members[comm.rank] + 1.0)
            x[0] = (self.folder / "stop").exists()
            work = comm.allreduce(x, wait=False)
            members = work.members
            assert (x[1:] == sum(members) + len(members)).all()
            self.steps[comm.members[comm.rank]] = step
            if x[0]:
                return
            if comm.rank == 0:
                draft = self.folder / f"draft{os.getpid()}"
                draft.write_text(json.dumps({"step": step, "members": comm.members, "address": comm.join_address}))
                draft.replace(self.folder / "state")
            time.sleep(0.02)
            comm.grow()

    def _runs(self):
        assert self.forks.running(), self.forks.wait(0)
        return True

    def _state(self):
        path = Path(self.folder, "state")
        return json.loads(path.read_text()) if path.exists() else None
