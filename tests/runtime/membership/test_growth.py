"""Processes join a group that is under way, and lost ranks are started again."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from support.launch import patience, run_command, run_group
from support.waiting import Flags

import pycoll
from pycoll.cli.run.elastic import PAUSE, TRIES, Elastic
from pycoll.comm.internal import site_of
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.membership.join import join
from pycoll.runtime.membership.join_client import knock
from pycoll.runtime.security.key import Key

WORKER = Path(__file__).parents[2] / "workers" / "elastic.py"
EXAMPLE = Path(__file__).parents[3] / "examples" / "elastic_digits.py"


def grown(comm: pycoll.Communicator, size: int) -> pycoll.Communicator:
    """Members ask at every step, until so many are there."""
    while comm.size < size:
        assert comm.allreduce(np.ones(100))[0] == comm.size
        comm = comm.grow()
    return comm


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_newcomers_join(transport: str) -> None:
    def body(comm: pycoll.Communicator) -> None:
        part = comm.split(0 if comm.rank < 2 else None)
        address = comm.broadcast_object(part.join_address if part else None, root=1)
        if part is None:
            strange = socket.create_connection(
                (address.rpartition("@")[2].rpartition(":")[0], int(address.rpartition(":")[2])), 5
            )
            strange.sendall(b"GET / HTTP/1.1\r\n\r\n" * 10)
            settings = Settings(30, transport=transport, heartbeat=patience(transport), join=("127.0.0.1:1", address))
            joined = join(settings, pycoll.Communicator)
            strange.close()
        else:
            joined = part
        joined = grown(joined, 4)
        assert joined.members == [0, 1, 2, 3] and joined.generation >= 1
        assert sorted(joined.allgather_object(comm.rank)) == [0, 1, 2, 3]
        assert joined.allgather_object(comm.rank)[:2] == [0, 1]
        x = joined.empty(1000)
        x[:] = 1
        assert (joined.allreduce(x) == 4).all()

    run_group(4, body, 30, transport=transport)


def test_joins_and_recovery_keep_the_sites(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("support.launch.SITES", (("0", "2"), ("1",)))
    summed = Flags()

    def body(comm: pycoll.Communicator) -> None:
        part = comm.split(0 if comm.rank < 3 else None)
        address = comm.broadcast_object(part.join_address if part else None)
        settings = Settings(30, transport="tcp", heartbeat=patience("tcp"), join=(address,), site="rome")
        joined = grown(part or join(settings, pycoll.Communicator), 4)
        assert site_of(joined) == [0, 1, 0, 2]
        assert (joined.allreduce(np.ones(100_000)) == 4).all()
        summed.set(comm.rank)
        summed.wait(*range(4))
        if comm.rank == 1:
            joined.close()
            return
        with pytest.raises(pycoll.PeerFailed):
            joined.barrier()
        rest = joined.shrink()
        assert site_of(rest) == [0, 0, 1] and (rest.allreduce(np.ones(100_000)) == 3).all()

    run_group(4, body, 60, transport="tcp")


@pytest.mark.parametrize(("members", "newcomer", "warnings"), [("012", "", 1), ("", "lab", 1), ("", "", 0)])
def test_a_newcomer_that_splits_a_flat_job_is_reported(monkeypatch, members, newcomer, warnings):
    said = []
    monkeypatch.setattr("support.launch.SITES", (tuple(members),) if members else ())
    monkeypatch.setattr(
        "pycoll.runtime.environment.sites.log.warning", lambda text, *args, **_: said.append(text % args)
    )

    def body(comm):
        part = comm.split(0 if comm.rank < 2 else None)
        address = comm.broadcast_object(part.join_address if part else None)
        settings = Settings(30, transport="tcp", heartbeat=patience("tcp"), join=(address,), site=newcomer)
        joined = grown(part or join(settings, pycoll.Communicator), 3)
        assert site_of(joined) == [0, 0, warnings]
        assert sum("the same PYCOLL_SITE" in line for line in said) == warnings * (comm.rank == 0), said

    run_group(3, body, 60, transport="tcp")


def test_who_knocks_and_dies_is_left_behind() -> None:
    def body(comm: pycoll.Communicator) -> None:
        part = comm.split(0 if comm.rank < 2 else None)
        address = comm.broadcast_object(part.join_address if part else None, root=0)
        if part is None:
            knock([address], Settings(30))
            os.kill(os.getpid(), signal.SIGKILL)  # it was let in, and does not come
        begin = time.monotonic()
        assert part is not None
        while time.monotonic() - begin < 1:
            part = part.grow()
            part.barrier()
            if part.allreduce(np.array([time.monotonic() - begin]), "max")[0] > 1:
                break
        assert part.members == [0, 1]

    run_group(3, body, 40, killed={2})


def test_who_does_not_know_the_secret_is_not_let_in() -> None:
    gave_up = Flags()

    def body(comm: pycoll.Communicator) -> None:
        part = comm.split(0 if comm.rank == 0 else None)
        if part:
            part._settings = replace(part._settings, key=Key("ours", "given"))
        address = comm.broadcast_object(part.join_address if part else None)
        if part is None:
            with pytest.raises(pycoll.Timeout, match="could not join the job at"):
                knock([address], Settings(0.5, key=Key("theirs", "given")))
            gave_up.set(1)
            comm.barrier()
            return
        while not gave_up.is_set(1):
            assert part.grow() is part
        comm.barrier()

    run_group(2, body, 30)


def test_lost_members_are_left_out_by_grow() -> None:
    def body(comm: pycoll.Communicator) -> None:
        if comm.rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        assert comm.grow().members == [1, 2]

    run_group(3, body, 30, killed={0})


def test_elastic_words() -> None:
    assert (Elastic.parse("2").least, Elastic.parse("2").most) == (2, 0)
    assert (Elastic.parse("2:8").least, Elastic.parse("2:8").most) == (2, 8)
    for wrong in ("0", "-1", "3:2", "2:x", ""):
        with pytest.raises(Exception, match="wanted MIN or MIN:MAX"):
            Elastic.parse(wrong)


def test_ranks_that_fail_at_once_are_given_up() -> None:
    elastic = Elastic(1, 2)
    for tries in range(TRIES):
        assert not elastic.gives_up
        elastic.started[tries] = begin = time.monotonic()
        elastic.note_end(tries, 1)
        assert elastic.next > begin + PAUSE * (2**tries - 0.5)
    assert elastic.gives_up
    elastic.note_end(99, 1)  # one of the first, after a long time
    assert not elastic.gives_up


def elastic(*words: str, ranks: int = 3) -> subprocess.CompletedProcess[str]:
    line = [sys.executable, "-m", "pycoll.cli", "run", "-n", str(ranks), "--elastic", *words]
    return run_command(line, 90)


def test_a_lost_rank_is_started_again(tmp_path: Path) -> None:
    history = tmp_path / "history.jsonl"
    done = elastic("2:3", "--history", str(history), str(WORKER), "until-back")
    assert done.returncode == 0, done
    assert "rank 1 was ended by SIGKILL; continuing with 2 ranks" in done.stderr, done
    assert "started rank 3, which joins when the running ranks admit it" in done.stderr, done
    assert done.stdout.count("members [0, 2, 3]") == 3, done
    events = [json.loads(line) for line in history.read_text().splitlines()]
    first, lost, again, *ends, last = events
    assert (first["event"], first["ranks"], last["event"], last["code"]) == ("started", 3, "ended", 0), events
    assert (lost["rank"], lost["code"], lost["how"]) == (1, 137, "was ended by SIGKILL"), events
    assert lost["last_words"] == ["rank 1 has had enough"] and (again["event"], again["rank"]) == ("rank started", 3)
    assert sorted((each["rank"], each["code"]) for each in ends) == [(0, 0), (2, 0), (3, 0)], events


def test_a_history_that_cannot_be_written(tmp_path: Path) -> None:
    done = elastic("2", "--history", str(tmp_path / "no" / "file"), str(WORKER), "until-back")
    assert done.returncode == 2 and "No such file or directory" in done.stderr, done


def status_of(wanted: str, *arguments: str) -> str:
    """Of a job of three ranks, as soon as it has these words."""
    line = [sys.executable, "-m", "pycoll.cli", "run", "-n", "3", *arguments]
    with subprocess.Popen(line, stderr=subprocess.DEVNULL) as job:
        try:
            end, mine = time.monotonic() + 30, ""
            while wanted not in mine and time.monotonic() < end:
                said = run_command([*line[:3], "status"], 30).stdout
                mine = "".join(each for each in said.split("\n\n") if f"pid {job.pid}," in each)
        finally:
            job.terminate()
    assert wanted in mine, said
    return mine.strip()


@pytest.mark.slow
@pytest.mark.cold  # The job is known by its process id.
def test_status_says_who_was_lost() -> None:
    said = status_of("rank 1 was ended by SIGKILL at", "--elastic", "2", str(WORKER), "for-ever")
    assert re.findall(r"rank (\d) is (?:not )?in .*, at elastic.py:\d+;", said) == ["0", "2"], said
    assert re.search(r": rank 1 has had enough\n  others may join with PYCOLL_JOIN=\S+:\d+,\S+:\d+$", said), said


@pytest.mark.slow
@pytest.mark.cold  # The job is known by its process id.
def test_status_says_who_is_waited_for(tmp_path: Path) -> None:
    script = tmp_path / "late.py"
    lines = ["import numpy, pycoll, time", "comm = pycoll.init()", "time.sleep(60 * (comm.rank == 1))"]
    script.write_text("\n".join([*lines, "comm.allreduce(numpy.ones(5))"]))
    said = status_of("rank 1 kept ranks 0, 2 waiting", "--launcher", "env", str(script))
    assert "rank 1 is not in a collective, at late.py:3" in said, said
    assert re.search(r"rank [02] is in allreduce f64\[5\] sum \(operation \d+\), at late.py:4", said), said


def test_too_few_are_left() -> None:
    done = elastic("3", "--grace", "1", str(WORKER), "for-ever")
    assert done.returncode == 128 + signal.SIGKILL, done
    assert "rank 1 was ended by SIGKILL; 2 ranks left, below the minimum of 3" in done.stderr, done


@pytest.mark.slow
def test_example() -> None:
    pytest.importorskip("sklearn")
    done = elastic("1", str(EXAMPLE), "--kill", "1", "--steps", "120", ranks=2)
    assert done.returncode == 0, done
    assert "step 51: 1 ranks, members [0]" in done.stdout, done
    accuracy = re.search(r"^step 120: .* test accuracy ([\d.]+)%$", done.stdout, re.MULTILINE)
    assert accuracy and float(accuracy[1]) > 90, done
