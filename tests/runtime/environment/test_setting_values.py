"""Values of settings as people write them, timeouts without an end, and the file of `pycoll tune`."""

import json
import logging
import math
import random
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import pycoll
import pycoll.cli
from pycoll.base.logger import log, set_format
from pycoll.cli import tune
from pycoll.cli.run import history
from pycoll.runtime.bootstrap.tcp_rendezvous import TcpRendezvous
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.job import Job
from pycoll.runtime.environment.patience import limits_of
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.environment.tuning import load_rules

ENTRY = {"collective": "allreduce", "transport": "shm", "ranks": 2, "bytes": 64, "algo": "ring"}
RULE = ("allreduce", "shm", 2, 64, "ring", False)
VALUES = [
    ("PYCOLL_TIMEOUT", "5s", "timeout", 5),
    ("PYCOLL_TIMEOUT", "inf", "timeout", math.inf),
    ("PYCOLL_TIMEOUT", "", "timeout", 300),
    ("PYCOLL_HEARTBEAT", "2 min", "heartbeat", 120),
    ("PYCOLL_HEARTBEAT", "500ms", "heartbeat", 0.5),
    ("PYCOLL_TRANSPORT", "tcp", "transport", "tcp"),
    ("PYCOLL_ALGO", "ring", "algo", "ring"),
    ("PYCOLL_WEIGHT", "2k", "weight", 2000),
    *(("PYCOLL_CUDA_MPI", word, "cuda_mpi", True) for word in ("1", "true", "on", "yes")),
    *(("PYCOLL_CUDA_MPI", word, "cuda_mpi", False) for word in ("0", "false", "off", "no")),
]


@pytest.fixture
def read(monkeypatch):
    """The settings with these variables."""

    def settings(**variables):
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            return Settings.from_environment()

    level = log.level
    yield settings
    log.setLevel(level)
    set_format("text")


def test_case_and_spaces_do_not_matter(read):
    draw = random.Random(5)
    for name, text, field, wanted in VALUES * 10:
        cased = "".join(draw.choice([letter, letter.upper()]) for letter in text)
        settings = read(**{name: draw.choice(["", " "]) + cased + draw.choice(["", " ", "\r", "\n"])})
        assert (getattr(settings, field), settings.refusal) == (wanted, ""), (name, cased)


def test_any_value_is_taken_or_refused_by_name(read):
    draw, refused = random.Random(6), 0
    names = sorted({name for name, *_ in VALUES} | {"PYCOLL_LOG", "PYCOLL_LOG_FORMAT", "PYCOLL_EVENTS"})
    for _ in range(1000):
        name, text = draw.choice(names), "".join(draw.choices([*"019.e-, sk²", "nan", "on"], k=draw.randint(1, 4)))
        settings = read(**{name: text})
        assert name in settings.refusal or not settings.refusal, (name, text)
        assert min(settings.timeout, settings.weight, settings.trace.events) > 0
        assert settings.heartbeat is None or settings.heartbeat > 0
        refused += bool(settings.refusal)
    assert 500 < refused < 1000


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("PYCOLL_SILENCE", "60", "set PYCOLL_HEARTBEAT"),
        ("PYCOLL_DDP_CODEC", "int8", "set PYCOLL_CODEC"),
        ("PYCOLL_ERROR_RESET_PER_RANK", "1", "unset it"),
    ],
)
def test_a_removed_setting_is_refused_unless_it_is_off(read, name, value, advice):
    refusal = read(**{name: value}, PYCOLL_HEARTBEAT="5").refusal
    assert name in refusal and advice in refusal
    assert not any(read(**{name: off}).refusal for off in (" ", "0", "None"))


@pytest.mark.parametrize(("given", "over_tcp", "over_mpi"), [("0.5", 0.5, 4), ("2min", 120, 120)])
def test_the_heartbeat_applies_to_both_transports(read, given, over_tcp, over_mpi):
    settings = read(PYCOLL_HEARTBEAT=given)
    assert (limits_of(settings, "tcp").patience, limits_of(settings, "mpi").patience) == (over_tcp, over_mpi)


def test_levels_lists_and_paths(read, tmp_path):
    for name, level in (("warn", logging.WARNING), ("FATAL", logging.CRITICAL), ("notset", logging.NOTSET)):
        assert not read(PYCOLL_LOG=name).refusal and log.level == level
    settings = read(HOME=str(tmp_path), PYCOLL_FLIGHT_DIR="~/f", PYCOLL_INTERFACES="eth0, eth1,", PYCOLL_SECRET=" S")
    assert (settings.trace.flight_dir, settings.interfaces, settings.key.secret) == (
        tmp_path / "f",
        ("eth0", "eth1"),
        "S",
    )


@pytest.mark.parametrize("timeout", [math.inf, 1e30, 1e7])
def test_no_deadline(timeout):
    def work(comm):
        return comm.timeout, comm.split(0).allreduce(np.ones(1), timeout=timeout)[0]

    assert pycoll.loopback.run(2, work, timeout) == [(timeout, 2)] * 2
    port = free_port()

    def meet(rank):
        return TcpRendezvous(Job(rank, 2, "127.0.0.1", port, "the test"), timeout).allgather(bytes([rank]))

    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(meet, range(2), timeout=60)) == [[b"\0", b"\1"]] * 2


def test_a_named_table_that_is_not_there(monkeypatch, caplog, tmp_path):
    monkeypatch.setenv("PYCOLL_TUNED", str(tmp_path / "absent.json"))
    pycoll.loopback.run(2, lambda comm: comm.dup().barrier())
    assert caplog.text.count(f"PYCOLL_TUNED is {tmp_path}/absent.json, which is not a readable file") == 1


def table(**changes):
    return json.dumps({"version": 1, "entries": [ENTRY, ENTRY | changes]})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_table_after_an_editor(encoding, tmp_path):
    (path := tmp_path / "tuned.json").write_text(table(algo="Ring", transport="SHM", bytes=64.0, ranks="2"), encoding)
    assert load_rules(path) == [RULE, RULE]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (table(algo=None), 'in entry 2, "algo" is null'),
        (table(algo="quick"), '"algo" is "quick", wanted one of auto, ring'),
        (table(collective=[]), '"collective" is []'),
        (table(device="tpu"), '"device" is "tpu"'),
        (table(bytes=-1), '"bytes" is -1'),
        (table(bytes=math.inf), '"bytes" is Infinity'),
        (table(bytes=2**64), '"bytes" is 18446744073709551616'),
        (table(ranks=2**31), '"ranks" is 2147483648'),
        ('{"version": 1, "entries": [{}]}', '"collective" is missing'),
        ('{"version": 1, "entries": [null]}', "null stands where an object was wanted"),
        ('{"version": "one", "entries": []}', 'its version is "one"'),
        ('{"version": 2, "rules": []}', "has version 2 and this release reads up to version 1"),
        ("null", 'no list of "entries"'),
        (table()[:50], "is truncated"),
        pytest.param("[" * 100_000 + "]" * 100_000, "deep", id="deep"),
    ],
)
def test_a_wrong_table_is_refused_with_name_and_cause(read, content, cause, tmp_path):
    (path := tmp_path / "tuned.json").write_text(content)
    refusal = read(PYCOLL_TUNED=str(path)).refusal
    assert refusal.startswith(f"init: {path} ") and cause in refusal


def test_tune_replaces_nothing_without_a_word(tmp_path, capsys):
    path, newer = tmp_path / "tuned.json", '{"version": 2, "entries": []}'
    path.write_text(newer)
    for words, cause in (([], "has version 2"), (["--most", "8"], "--most is 8"), (["--collectives", "x"], "'x' is")):
        assert pycoll.cli.main(["tune", "--output", str(path), *words]) == 2
        assert cause in capsys.readouterr().err and path.read_text() == newer
    rows = [tune.Row("allreduce", 64, 1.0, "tree", 1.0)]
    path.write_text(table(algo=None))
    tune.write(path, rows, "shm", 2, "cpu")
    assert f"{path} is replaced" in capsys.readouterr().err
    path.write_text(table(ranks=4), "utf-8-sig")
    tune.write(path, rows, "shm", 2, "cpu")
    assert [(rule[2], rule[4]) for rule in load_rules(path)] == [(4, "ring"), (2, "tree")]


def test_lines_of_a_history_have_a_version(tmp_path):
    path = tmp_path / history.NAME
    path.write_text('{"event": "started"}\n')
    history.History([path]).note("ended")
    assert [(line.get("version"), line["event"]) for line in history.read(tmp_path)] == [
        (None, "started"),
        (1, "ended"),
    ]
    path.write_text('{"version": 2}\n')
    with pytest.raises(pycoll.InvalidArgument, match="has version 2"):
        history.read(tmp_path)
