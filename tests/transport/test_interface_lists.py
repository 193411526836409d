"""A list of interfaces: which of them carry data, and where a rank listens."""

import os
from pathlib import Path

import numpy as np
import pytest
from support.launch import check_command
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE

from pycoll.comm import Communicator
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.bootstrap.tcp_rendezvous import TcpRendezvous
from pycoll.runtime.environment.job import Job
from pycoll.runtime.environment.settings import Settings

pytestmark = [
    pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made"),
    pytest.mark.usefixtures("uncompressed"),
]
BYTES = 4 << 20


@pytest.fixture(scope="module")
def hosts():
    with Hosts(2, "none,none,none") as made:
        yield made


def sent():
    rows = [line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()]
    return {row[0]: int(row[9]) for row in rows if row[0].startswith("eth")}


def words_of(*command):
    lines = check_command(command, DEADLINE).stdout.splitlines()
    return [line.split() for line in lines]


@pytest.mark.parametrize(
    ("lists", "carriers"),
    [
        (["eth0,eth1", "eth0,eth1"], {"eth0", "eth1"}),
        (["eth0,absent,eth2", "eth0,eth1,eth2"], {"eth0", "eth2"}),
        (["eth0,eth1", "absent,eth1"], None),  # Either may carry them, depending on who dials.
        (["absent,eth1,lo", "absent,eth1,lo"], {"eth1"}),
    ],
)
def test_gloos_list_spreads_data_and_bounds_all_listeners(hosts, lists, carriers):
    def body(rank):
        names, before = lists[rank].split(","), sent()
        settings = Settings.from_environment(DEADLINE, "tcp", tuple(names))
        job = Job(rank, 2, os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), "the test")
        with Communicator(make_group(TcpRendezvous(job, DEADLINE, settings.key), settings, None)) as comm:
            for _ in range(3):
                assert (comm.allreduce(np.ones(BYTES // 4, np.float32)) == 2).all()
            used = {name for name, count in sent().items() if count - before[name] > BYTES // 16}
            assert carriers in (used, None), used
            chosen = {row[3].split("/")[0] for row in words_of("ip", "-o", "addr") if row[1] in names}
            listening = {row[4].rpartition(":")[0].strip("[]") for row in words_of("ss", "-ltunH")}
            assert rank == 0 or (listening and listening <= chosen), listening
            comm.barrier()

    with Forks(hosts, range(2), body) as ranks:
        ends = ranks.wait(2 * DEADLINE)
    assert all(end.returncode == 0 for end in ends), ends
