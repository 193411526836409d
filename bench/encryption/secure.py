"""TLS overhead: all-reduce between two hosts, compared with plaintext and with a bare TLS socket. Needs root.

    sudo .venv/bin/python bench/run.py secure --json out/secure.json

Each rank has a communicator in clear and a secure one, which take turns. With two ranks an allreduce sends its array
once each way. So does "bare": Python's ssl with the same OpenSSL and cipher, one connection and thread each way, and no
sum. Times are medians of the slower rank, and every result is checked. The exit code is 1 if a target is missed.

JSON: {"schema": "pycoll-secure/1", "environment", "results": [{"rate", "bytes", "us": {contestant: microseconds}}]}
"""

import argparse
import os
import socket
import ssl
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from harness import machine
from harness.calls import Blocks
from harness.command import parser_with_json
from harness.document import save
from harness.hosts import Hosts, disable_lossless, require_hosts, run_forks
from harness.launch import rank_command
from harness.targets import Targets
from tabulate import tabulate

import pycoll
from pycoll import cli
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.bootstrap.rendezvous import GroupRendezvous
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.security.openssl import openssl_version

MIB = 1 << 20
SIZES = {"1gbit": (8, MIB, 16 * MIB), "10gbit": (8, MIB, 16 * MIB), "none": (8, 64 << 10, MIB, 16 * MIB)}
TURNS, TURN_SECONDS = 9, 0.05
#: Python cannot choose among the ciphers of TLS 1.3, but OpenSSL's configuration can.
CIPHER = "TLS_AES_128_GCM_SHA256"
CONFIGURATION = f"openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nCiphersuites={CIPHER}\n"

Exchange = Callable[[np.ndarray], np.ndarray]


def bare_exchange(comm: pycoll.Communicator, identity: Path) -> Exchange:
    """Gives the other rank's array."""
    listening, both = socket.create_server(("", 0)), []
    addresses = comm.allgather_object((Hosts.address(comm.rank), listening.getsockname()[1]))
    for callee in range(2):
        is_callee = comm.rank == callee
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_callee else ssl.PROTOCOL_TLS_CLIENT)
        context.load_cert_chain(identity / "cert.pem", identity / "key.pem")
        context.load_verify_locations(identity / "ca.pem")
        plain = listening.accept()[0] if is_callee else socket.create_connection(addresses[callee])
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        both.append(context.wrap_socket(plain, is_callee, server_hostname=None if is_callee else "pycoll"))
    incoming, outgoing, sender = both[comm.rank], both[1 - comm.rank], ThreadPoolExecutor(1)
    assert incoming.cipher()[0] == CIPHER
    room = np.empty(max(SIZES["none"]), np.uint8)

    def exchange(x: np.ndarray) -> np.ndarray:
        sent, rest = sender.submit(outgoing.sendall, x.view(np.uint8).data), room[: x.nbytes].data
        while rest:
            rest = rest[incoming.recv_into(rest) :]
        sent.result()
        return room[: x.nbytes].view(x.dtype)

    return exchange


def run_rank(rate: str, identity: Path, _: int) -> list[dict[str, Any]]:
    os.environ["PYCOLL_SECURE"] = "0"
    clear = pycoll.init()
    del os.environ["PYCOLL_SECURE"]
    os.environ["PYCOLL_IDENTITY"] = str(identity)
    secure = pycoll.Communicator(make_group(GroupRendezvous(clear, range(2)), Settings.from_environment()))
    assert any(secure._roster.tcp_link.certificates()) and not any(clear._roster.tcp_link.certificates())
    contestants = {"clear": clear.allreduce, "secure": secure.allreduce, "bare": bare_exchange(clear, identity)}
    results = []
    for nbytes in SIZES[rate]:
        x = np.zeros(nbytes // 4, np.float32)
        taking_part = {name: each for name, each in contestants.items() if name != "bare" or nbytes >= MIB}
        for name, exchange in taking_part.items():
            assert (exchange(x + clear.rank + 1) == (2 - clear.rank if name == "bare" else 3)).all(), name
        blocks = Blocks(clear, {name: partial(each, x) for name, each in taking_part.items()}, TURN_SECONDS)
        blocks.run([*taking_part] * TURNS)
        results.append({"rate": rate, "bytes": nbytes, "us": blocks.microseconds()})
    clear.barrier()
    return results


def check(results: list[dict[str, Any]], targets: Targets) -> None:
    for result in results:
        us, name = result["us"], f"{result['rate']}, {result['bytes']} bytes"
        if result["bytes"] == 8:
            targets.check(f"{name}: times as long as in clear", us["secure"] / us["clear"], most=1.3)
        elif result["bytes"] >= MIB and result["rate"] != "10gbit":  # There, the cipher and the link are about as fast.
            peer, least = ("bare", 85) if result["rate"] == "none" else ("clear", 97)
            targets.check(f"{name}: % of the speed of {peer}", 100 * us[peer] / us["secure"], least=least)


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    args, targets = parser.parse_args(), Targets()
    require_hosts()
    disable_lossless()
    if not args.folder:  # OpenSSL reads its configuration when it is loaded.
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "openssl.cnf").write_text(CONFIGURATION)
            env = os.environ | {"OPENSSL_CONF": f"{folder}/openssl.cnf"}
            line = rank_command("run.py", "secure", *sys.argv[1:], "--folder", folder)
            sys.exit(os.spawnvpe(os.P_WAIT, line[0], line, env))
    cli.main(["keys", "ca", str(args.folder / "ca")])
    own = args.folder / "own"
    cli.main(["keys", "issue", str(own), "--party", "bench", "--role", "member", "--ca", str(args.folder / "ca")])
    results = [result for rate in SIZES for result in run_forks(range(2), partial(run_rank, rate, own), 300, rate)[0]]
    print(f"\n{openssl_version()}, {CIPHER}; microseconds")
    print(tabulate([{"rate": each["rate"], "bytes": each["bytes"], **each["us"]} for each in results], "keys"))
    check(results, targets)
    save(args.json, "pycoll-secure/1", machine.summary() | {"openssl": openssl_version()}, results=results)
    targets.exit()
