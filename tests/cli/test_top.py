"""`pycoll top`, in a terminal and in a browser, and who may ask a rank."""

import json
import os
import socket
import sys
import urllib.error
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest
from support.launch import run_command, run_group
from support.namespaces import missing
from support.watching import browser_page, command, faulty_job, running, view_with

from pycoll.runtime.monitor.client import Client
from pycoll.runtime.monitor.monitor import Monitor
from pycoll.runtime.security.key import Key


@pytest.mark.sweep
@pytest.mark.parametrize(("how", "kind"), [("hang", "hang"), ("straggler", "straggler"), ("SIGSTOP", "hang")])
def test_the_culprit_is_named(how, kind, tmp_path):
    with faulty_job(how) as (_, mark):
        view = view_with(mark, kind, [2])
        assert view["slowest"] == 2, view
        assert 2 in view["ranks"][3]["waiting_for"]
        if how == "SIGSTOP":
            assert view["ranks"][2]["state"] == "does not answer"
            return
        said = command("top", "--once", "--job", mark).stdout
        assert f"{kind}: rank 2 " in said and said.count("culprit.py:") >= 4, said
        assert command("top", "--job", mark, "--record", tmp_path).stdout.startswith("records of 4 of 4")
        assert command("explain", tmp_path).stdout.startswith("rank 2 ")


def test_it_ends_with_the_job():
    with faulty_job("none") as (job, mark), running("top", "--json", "--job", mark) as (top, line):
        assert [row["rank"] for row in json.loads(line)["ranks"]] == [0, 1, 2, 3]
        job.terminate()
        assert top.wait(30) == 0
    done = command("top", "--job", mark)
    assert done.returncode == 2 and "no job of yours" in done.stderr


def test_the_page_needs_its_token():
    with faulty_job("hang") as (_, mark), running("top", "--web", "--job", mark) as (_, address):
        assert b"<title>pycoll top" in urllib.request.urlopen(address, timeout=10).read()
        assert urllib.request.urlopen(address.replace("/?", "/views?"), timeout=30).readline().startswith(b"data: {")
        for wrong in (address[:-1], address.partition("?")[0] + "views"):
            with pytest.raises(urllib.error.HTTPError, match="403"):
                urllib.request.urlopen(wrong, timeout=10)


@pytest.mark.slow
def test_the_page_in_a_browser():
    with (
        faulty_job("straggler") as (_, mark),
        running("top", "--web", "--job", mark) as (_, address),
        browser_page("top") as page,
    ):
        page.goto(address)
        page.wait_for_function("document.querySelector('#waiting polyline.bad')?.points.length > 5")
        page.wait_for_selector("#verdict.bad:has-text('straggler: rank 2')")
        assert page.locator("#ranks tr").count() == page.locator("#bandwidth polyline").count() == 4


def ask(address):
    with closing(Client()) as client:
        return list(client.ask([address], b"record 7", 10).values())


def test_only_the_job_is_answered():
    def body(comm):
        monitor = Monitor(lambda _, body, is_local: body + b" local" * is_local, ["127.0.0.1"])
        far = monitor.address._replace(name="elsewhere", access=Key("key", "given"))
        assert ask(monitor.address) == [b"7 local"] and not ask(far)
        monitor.open_port(Key("key", "given"))
        with (
            socket.create_connection(("127.0.0.1", far.port)),
            socket.create_connection(("127.0.0.1", far.port)) as junk,
        ):
            junk.sendall(os.urandom(1000))
            assert ask(far) == [b"7"] and not ask(far._replace(access=Key("other", "given")))
        if os.geteuid() == 0:
            with socket.socket(socket.AF_UNIX) as stranger:
                if not (child := os.fork()):
                    os.setuid(65534)
                    os._exit(stranger.connect_ex(monitor.address.path))
                assert os.waitpid(child, 0)[1] == 0
                stranger.settimeout(4)  # who is let in has longer for a hello
                assert stranger.recv(1) == b""

    run_group(1, body)


@pytest.mark.campaign
@pytest.mark.skipif(bool(missing()), reason="no hosts on this machine")
def test_five_kinds_of_faults_between_hosts():
    """How often and how soon they are named is the benchmark's matter; test_diagnosis.py has each rule by itself."""
    line = [sys.executable, Path(__file__).parents[2] / "bench" / "run.py", "culprits", "--count", "5", "--target", "0"]
    done = run_command(line, 300)
    rows = {row["kind"]: row for row in map(json.loads, done.stdout.splitlines())}
    assert done.returncode == 0 and len(rows) == 5 and rows["hang"]["named"] == 1, done
