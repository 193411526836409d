"""Two jobs that meet at one port never mix, and a rank 0 without descriptors says so."""

import gc
import itertools
import os
import resource
import signal
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.launch import run_command, run_group
from support.waiting import until

import pycoll
from pycoll.runtime.bootstrap import command_line, process_tree, tcp_rendezvous
from pycoll.runtime.bootstrap.applicants import Applicants, Identity
from pycoll.runtime.bootstrap.tcp_rendezvous import TcpRendezvous
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.job import Job, launchers_id
from pycoll.runtime.security.key import Key

KEY = Key("ours", "given")


class Ranks:
    """Threads in place of processes, each with a command line and a job id of its own."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, doubt: float) -> None:
        self.port, self._threads, self._own = free_port(), ThreadPoolExecutor(4), threading.local()
        self.heard: list[object] = []
        add = Applicants.add
        monkeypatch.setattr(tcp_rendezvous, "SECOND_JOB_WAIT", doubt)
        monkeypatch.setattr(command_line, "own", lambda: self._own.command)
        monkeypatch.setattr(command_line, "tells_rank", lambda _: False)
        monkeypatch.setattr(Applicants, "add", lambda *given: (self.heard.append(given), add(*given)))

    def start(self, rank: int, command: str, job_id: str = "", size: int = 2) -> Future[list[bytes]]:
        def be() -> list[bytes]:
            self._own.command = command
            with closing(TcpRendezvous(Job(rank, size, "127.0.0.1", self.port, "RANK", job_id), 60, KEY)) as meeting:
                meeting.allgather(b"")
                return meeting.allgather((job_id or command).encode())

        return self._threads.submit(be)


@pytest.mark.parametrize("by", ["command", "id"])
def test_each_job_gets_its_own_ranks_in_any_order(by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ranks = Ranks(monkeypatch, 30)
    for order in list(itertools.permutations(itertools.product("ab", (0, 1))))[:12]:  # The others are mirror images.
        started = []
        for job, rank in order:
            started.append(ranks.start(rank, *((job,) if by == "command" else (f"script {rank}", job))))
            threading.Event().wait(0.02)  # Any other order must work, too.
        assert [each.result() for each in started] == [[job.encode()] * 2 for job, _ in order]


def test_a_rank_of_the_second_job_waits_for_its_rank_0(monkeypatch: pytest.MonkeyPatch) -> None:
    ranks = Ranks(monkeypatch, 30)
    first, stray = ranks.start(0, "a"), ranks.start(1, "b")
    until(lambda: ranks.heard)
    assert ranks.start(1, "a").result() == first.result() == [b"a", b"a"]
    assert ranks.start(0, "b").result() == stray.result() == [b"b", b"b"]


@pytest.mark.parametrize("commands", [("a", "a", "a"), ("server a", "server b", "worker b")])
def test_all_fail_where_it_cannot_be_told(commands: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    ranks, go = Ranks(monkeypatch, 0), threading.Event()
    are_complete = Applicants.are_complete
    monkeypatch.setattr(Applicants, "are_complete", lambda self: go.is_set() and are_complete(self))
    started = [ranks.start(0, command) for command in commands[:2]]
    until(lambda: ranks.heard)
    started.append(ranks.start(1, commands[2]))
    until(lambda: len(ranks.heard) == 2)
    go.set()
    for each in started:
        with pytest.raises(pycoll.TransportError, match=f"rank 0 at port {ranks.port}: .* in use by two jobs"):
            each.result()


@pytest.mark.parametrize("job_id", ["", "one"])
def test_ranks_of_one_job_may_differ(job_id: str, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    ranks = Ranks(monkeypatch, 0.05)
    caplog.set_level("INFO", "pycoll")
    for _ in range(2):
        started = [ranks.start(rank, f"script {'abc'[rank]}", job_id, 3) for rank in range(3)]
        assert [len(each.result()) for each in started] == [3] * 3
    assert ("PYCOLL_JOB_ID" in caplog.text) == (not job_id)


@pytest.mark.parametrize(
    "line", ["a.py {0}", "a.py --epochs 1 --gpu=cuda:{0} --seed 0 -o out{0:02}.txt 2", "a.py {0}" + " -n 1" * 20]
)
def test_commands_that_are_numbered_by_rank_raise_no_doubt(line: str, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    ranks = Ranks(monkeypatch, 30)
    caplog.set_level("INFO", "pycoll")
    started = [ranks.start(rank, line.format(rank), size=3) for rank in range(3)]
    assert [len(each.result()) for each in started] == [3] * 3 and "PYCOLL_JOB_ID" not in caplog.text


def test_an_identity_is_cut_to_what_rank_0_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    ranks = Ranks(monkeypatch, 0.05)
    monkeypatch.setattr(command_line, "_MOST_NUMBERS", 11)
    started = [ranks.start(rank, f"a.py {rank}" + " -n 1" * 20) for rank in range(2)]
    assert [len(each.result()) for each in started] == [2, 2]


def test_rank_0_says_that_an_identity_is_too_long(monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    ranks, pack = Ranks(monkeypatch, 30), Identity.pack
    monkeypatch.setattr(Identity, "pack", lambda self: pack(self).ljust(0 if caplog.text else 9000))
    started = [ranks.start(rank, "a") for rank in range(2)]
    assert [len(each.result()) for each in started] == [2, 2]
    assert "no request 'identify' of 9000 bytes, wanted at most 8192" in caplog.text


def test_seeds_0_and_1_are_not_taken_for_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    ranks, looks = Ranks(monkeypatch, 30), []
    are_complete = Applicants.are_complete
    monkeypatch.setattr(Applicants, "are_complete", lambda self: looks.append(len(self.ranks)) or are_complete(self))
    first, stray = ranks.start(0, "a.py 0"), ranks.start(1, "a.py 1")
    until(lambda: 1 in looks)
    assert ranks.start(1, "a.py 0").result() == first.result() == [b"a.py 0"] * 2
    assert ranks.start(0, "a.py 1").result() == stray.result() == [b"a.py 1"] * 2


def test_a_pair_that_tells_its_ranks_raises_no_doubt(monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    ranks = Ranks(monkeypatch, 30)
    monkeypatch.setattr(command_line, "tells_rank", lambda _: True)
    caplog.set_level("INFO", "pycoll")
    started = [ranks.start(rank, f"a.py {rank} 2") for rank in range(2)]
    assert [len(each.result()) for each in started] == [2] * 2 and "PYCOLL_JOB_ID" not in caplog.text


@pytest.mark.parametrize(
    ("words", "env", "tells"),
    [("1 2", {}, True), ("1 2", {"RANK": "1"}, False), ("--rank 1 --seed 1", {}, False), ("1 fork", {}, False)],
)
def test_whether_the_command_line_tells_the_rank(words: str, env: dict[str, str], tells: bool) -> None:
    program = f"""import os, runpy, sys
if "fork" in sys.argv and os.fork(): sys.exit(os.wait()[1])
print(runpy.run_path({command_line.__file__!r})["tells_rank"](1))"""
    done = run_command([sys.executable, "-Sc", program, *words.split()], env=env)
    assert done.stdout == f"{tells}\n", done


def test_different_programs_of_one_launcher_do_not_wait() -> None:
    program = f"""import sys, pycoll
from pycoll.runtime.bootstrap import tcp_rendezvous
tcp_rendezvous.SECOND_JOB_WAIT = 30
pycoll.init(60, rank=int(sys.argv[1] == "worker"), size=2, address="127.0.0.1:{free_port()}").barrier()
print("ready")"""
    # With an option such as -s, the fork server leaves the ranks to their own parent.
    script = '"$0" -sc "$1" server & timeout 90 "$0" -sc "$1" worker & wait'
    env = os.environ | {"PYCOLL_LOG": "info"}
    done = run_command(["sh", "-c", script, sys.executable, program], 90, env=env)
    assert done.stdout.count("ready") == 2 and "PYCOLL_JOB_ID" not in done.stderr, done


@pytest.mark.parametrize(("children", "waits", "accepted"), [(2, True, True), (3, True, False), (2, False, False)])
def test_a_launcher_that_may_have_a_second_job_proves_nothing(
    children: int, waits: bool, accepted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = f"""import os, time
print(*(os.spawnlp(os.P_NOWAIT, "sleep", "sleep", "60") for _ in range({children})), flush=True)
{"os.wait()" if waits else "time.sleep(60)"}"""
    with subprocess.Popen([sys.executable, "-Sc", program], stdout=-1, start_new_session=True) as launcher:
        try:
            pids = [int(pid) for pid in launcher.stdout.readline().split()]
            until(lambda: ") S " in Path(f"/proc/{launcher.pid}/stat").read_text())
            monkeypatch.setattr(process_tree, "os", SimpleNamespace(getpid=lambda: pids[0]))
            until(lambda: Path(f"/proc/{launcher.pid}/wchan").read_text() != "0")
            assert process_tree.have_one_launcher(set(pids[:2])) == accepted
        finally:
            os.killpg(launcher.pid, signal.SIGKILL)


def test_a_rank_on_the_command_line_is_no_difference(monkeypatch: pytest.MonkeyPatch) -> None:
    def of(line: str) -> Identity:
        monkeypatch.setattr("sys.argv", line.split())
        return Identity.own(Job(0, 2, "a", 1, ""))

    assert of("a.py --rank 0 --local_rank=0").matches(of("a.py --rank 13 --local_rank=5"))
    assert not of("a.py --seed 0").matches(of("a.py --seed 1"))


def test_only_a_launcher_of_all_ranks_gives_the_id() -> None:
    job = Job(1, 2, "a", 1, "")
    step = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "3", "SLURM_PROCID": "1", "SLURM_STEP_NUM_TASKS": "2"}
    assert launchers_id(job, step) == "Slurm 7.3" and not launchers_id(replace(job, size=4), step)
    assert launchers_id(job, {"TORCHELASTIC_RUN_ID": "x", "WORLD_SIZE": "2"}) == "torchrun x"
    assert not launchers_id(job, {"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "2"})


@pytest.mark.parametrize("limit", ["soft", "hard"])
def test_rank_0_with_few_descriptors(limit: str) -> None:
    port, size = free_port(), 16

    def meet(rank: int) -> list[bytes]:
        return TcpRendezvous(Job(rank, size, "127.0.0.1", port, ""), 30, KEY).allgather(b"")

    def body(comm: pycoll.Communicator) -> None:
        if comm.rank == 1:
            threads = ThreadPoolExecutor(size)
            started = [threads.submit(meet, rank) for rank in range(1, size)]
            comm.barrier()
            assert limit == "hard" or all(len(each.result()) == size for each in started)
            return
        gc.collect()
        free = [os.dup(0) for _ in range(10)]  # The limit is on numbers, and inherited descriptors may have high ones.
        few = free[-1] + 1
        for fd in free:
            os.close(fd)
        hard = few if limit == "hard" else resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (few, hard))
        if limit == "soft":
            assert len(meet(0)) == size
        else:
            tcp_rendezvous.PEER_TIMEOUT = -0.9
            with pytest.raises(pycoll.TransportError, match=f"all 16 ranks: Too many open files; its limit is {few} "):
                meet(0)
        comm.barrier()

    run_group(2, body, 90, 60)
