"""What somebody between the machines of a secure job can read, and change."""

import json
import os
import random
import signal
import socket
import time
from contextlib import closing, contextmanager

import numpy as np
import pytest
from faults import tampering
from support.namespaces import Hosts, missing
from support.secure_jobs import SECRET, command, events, forks, parties
from support.waiting import DEADLINE, Flags, until

import pycoll
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.server import Listener, reply
from pycoll.runtime.control.sockets import bind
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller

WEIGHT, NAME = 1234.5678, "unpublished_layer"


@pytest.mark.slow
def test_tampering_never_gives_a_wrong_sum():
    found = tampering.outcomes(60, seed=0, pairs=4)
    assert found.total() == 60 and {end for _, end in found} == {"retried", "error"}


def test_the_same_relay_does_in_clear():
    assert tampering.outcomes(30, seed=0, pairs=2, kinds=["flip"], is_secure=False)["flip", "wrong"]


def test_tampering_never_gives_a_wrong_reply():
    key, relay = Key("", "given", guard_of_caller("test", Sources(SECRET))), tampering.Relay(draw := random.Random(0))
    listener = Listener(bind("127.0.0.1"), "monitor", key, lambda caller, _, body: reply(caller, body))
    front, errors = relay.before(listener.port, b""), 0
    with closing(listener):
        for kind in tampering.KINDS * 8:
            relay.arm(kind)
            try:
                with closing(dial([f"127.0.0.1:{front.getsockname()[1]}"], key, 0.3, once=True)) as connection:
                    connection.request("hand-in", body := draw.randbytes(100_000), 0.3)
                    answer = connection.receive(0.3)
            except OSError:
                errors += 1
            else:
                assert answer == body
    front.shutdown(socket.SHUT_RDWR)
    assert errors


@contextmanager
def captured(hosts, path):
    """All packets of the hosts' interfaces go to the file."""
    ready = Flags()

    def sniff(host):
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as tap, path.open("ab", 0) as file:
            tap.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
            tap.bind(("eth0", 3))
            ready.set(host)
            while True:
                file.write(tap.recv(1 << 17))

    with forks([{}] * hosts.count, sniff, hosts, range(hosts.count)):
        ready.wait(*range(hosts.count))
        yield


def train(folder, rank):
    """Until a newcomer has come, rank 1 is lost, and `pycoll top` has looked. The weights never change."""
    import torch

    os.environ["WORLD_SIZE"] = "2"
    if rank == 2:
        os.environ["PYCOLL_JOIN"] = until(lambda: (folder / "address").exists() and (folder / "address").read_text())
    model = torch.nn.ParameterDict({NAME: torch.full([5000], WEIGHT * (rank == 0))})
    comm = pycoll.init(on_failure="continue", wait=False)
    optimizer = pycoll.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), 0), model.named_parameters(), comm, on_failure="continue"
    )
    handover = pycoll.Handover(model, optimizer, comm=comm)
    if rank == 0:
        (folder / "address").write_text(comm.join_address)
    step = handover.grow(0)
    while comm.members != [0, 2]:
        optimizer.zero_grad()
        (model[NAME] * WEIGHT).sum().backward()
        optimizer.step()
        if rank == 1 and comm.size == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.01)
        step = handover.grow(step + 1)
    assert (model[NAME] == WEIGHT).all()
    if rank == 0:
        code, said = command("top", "--once", "--json", "--interval", "0.05", "--job", "secure job")
        assert code == 0 and [row["rank"] for row in json.loads(said)["ranks"] if "shares" in row] == [0, 2], said
    comm.barrier()


@pytest.mark.skipif(bool(missing()), reason=missing())
@pytest.mark.parametrize("how", ["clear", "default", "secret", "certificates"])
def test_a_capture_shows_nothing(tmp_path, how):
    pytest.importorskip("support.growing_training")
    names = [f"party-number-{rank}" for rank in range(3)]
    parties(tmp_path, **dict.fromkeys(names, "member"))
    settings = {
        "clear": [{"SECRET": SECRET, "SECURE": 0}] * 3,
        "default": [{}] * 3,
        "secret": [{"SECRET": SECRET, "SECURE": 1}] * 3,
        "certificates": [{"IDENTITY": tmp_path / name, "AUDIT": tmp_path / "audit.jsonl"} for name in names],
    }[how]
    with (
        Hosts(3) as hosts,
        captured(hosts, tmp_path / "packets"),
        forks(settings, lambda rank: train(tmp_path, rank), hosts, range(3)) as ranks,
    ):
        ends, host = ranks.wait(DEADLINE), hosts.names[2]
    assert [end.returncode for end in ends] == [0, -signal.SIGKILL, 0], ends
    packets = (tmp_path / "packets").read_bytes()
    shown = [np.full(2, WEIGHT, np.float32).tobytes() in packets, NAME.encode() in packets, host.encode() in packets]
    assert len(packets) > 100_000 and shown == [how == "clear"] * 3
    assert not any(word.encode() in packets for word in (SECRET, "party-number", "holder"))
    if how == "certificates":
        assert {event["party"] for event in events(tmp_path / "audit.jsonl", "state transfer")} == {names[2]}
