"""Deploys examples/federated_lora.py with four parties behind a proxy, kills the server once, and checks the result.

    .venv/bin/python bench/run.py federated_lora --json out/federated-lora.json

It runs without and with privacy, on loopback, with certificates of an intermediate CA. It needs tinyproxy, transformers
and peft. Other options go to the example. Each party also trains alone, for as many steps as in the federation.
The exit code is 1 if a target is missed.

JSON: {"schema": "pycoll-federated-lora/1", "environment", "options", "adapter_bytes", "losses": {model: [by party]},
"runs": {name: {"up", "down", "epsilon"}}}. up and down are TLS bytes for each copy of the adapters.
"""

import os
import re
import select
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from harness.command import parser_with_json
from harness.document import save
from harness.targets import Targets
from peft import AutoPeftModelForCausalLM
from support.company import TINYPROXY, company_parties, proxy
from tabulate import tabulate

from federations import lora
from federations.lora import example
from pycoll.runtime.control.sockets import free_port

PARTIES = ["a", "b", "c", "d"]
TIMEOUT = 1800  # seconds for each wait
RUNS = {"federated": [], "private": ["--noise", "1"]}


class Meter(socketserver.ThreadingTCPServer):
    """Relays between the proxy and the server, and counts the bytes of each connection."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = port
        self.counts: list[list[int]] = []  # to and from the server
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port), TIMEOUT) as server:
            ends, counts = [request, server], [0, 0]
            self.counts.append(counts)
            while (ready := select.select(ends, [], [], TIMEOUT)[0]) and (data := ready[0].recv(1 << 20)):
                side = ends.index(ready[0])
                counts[side] += len(data)
                ends[1 - side].sendall(data)


def deploy(folder: Path, words: list[str]) -> dict[str, Any]:
    """Leaves each process's adapters in folder/NAME.out. Exits if a process fails."""
    company_parties(folder, server="member", **dict.fromkeys(PARTIES, "client"))
    with ExitStack() as stack:
        meter = stack.enter_context(Meter(free_port()))
        stack.callback(meter.shutdown)
        gate = stack.enter_context(proxy(folder, meter.server_address[1]))

        def start(name: str, role: str, *texts: Path) -> subprocess.Popen:
            own, env = folder / name, os.environ | gate.env | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
            command = [Path(sys.executable).with_name("pycoll"), "federate", *role.split(), "--identity", own]
            command += ["--state", f"{own}.state", lora.__file__, *texts, "--output", f"{own}.out", *words]
            with own.with_suffix(".log").open("w") as log:
                process = stack.enter_context(subprocess.Popen(command, env=env, stdout=log, stderr=log))
            stack.callback(process.kill)
            return process

        def said(name: str) -> str:
            return (folder / f"{name}.log").read_text()

        def wait(line: str | None = None) -> None:
            """Until the server has printed the line, or all processes have ended."""
            until = time.monotonic() + TIMEOUT
            while not (line and line in said("server")) and any(each.poll() != 0 for each in processes.values()):
                for name, process in processes.items():
                    if process.poll() or time.monotonic() > until:
                        sys.exit(f"{name} has failed or timed out:\n{said(name)}")
                time.sleep(0.1)

        serve = f"serve --host 127.0.0.1 --port {meter.port} --parties {','.join(PARTIES)} --least {len(PARTIES)}"
        processes = {"server": start("server", serve)}
        for name, topic in zip(PARTIES, example.TOPICS, strict=True):
            (text := folder / f"{name}.txt").write_text(example.topics[topic], encoding="utf-8")
            processes[name] = start(name, f"join --server 127.0.0.1:{meter.server_address[1]}", text)
        wait("round 0: 4 updates")
        processes["server"].kill()
        processes["server"].wait(TIMEOUT)
        meter.counts.clear()  # How much of the interrupted round has travelled is a matter of chance.
        processes["server"] = start("server", serve)
        wait()
        print(log := said("server"))
        ((done, rounds),) = re.findall(r"has (\d+) of (\d+) rounds", log)
        updates, (up, down) = int(rounds) - int(done), np.sum(meter.counts, 0) / len(PARTIES)
        models = updates + ("held-out loss" in log) + 1  # The evaluated and the final model travel too.
        epsilon = re.search(r"^epsilon (\S+)", log, re.MULTILINE)
        return {"up": up / updates, "down": down / models, "epsilon": epsilon and float(epsilon[1])}


def held_out(clients: Any, parameters: np.ndarray) -> list[float]:
    return [clients.evaluate(client, parameters)[1]["loss"] for client in range(len(PARTIES))]


def main() -> None:
    (args, words), targets = parser_with_json(__doc__).parse_known_args(), Targets()
    if not TINYPROXY:
        sys.exit("tinyproxy is missing (make .venv/.stamps/proxy)")
    torch.set_num_threads(1)
    options, runs, losses = example.parse(words), {}, {}
    clients = example.make_clients(example.load_model(options), options)  # This also downloads the model.
    initial = clients.parameters()
    nbytes = sum(each.nbytes for each in clients.model.parameters() if each.requires_grad)
    for name, more in RUNS.items():
        with tempfile.TemporaryDirectory() as folder:
            runs[name] = run = deploy(Path(folder), words + more)
            saved = [path.read_bytes() for path in Path(folder).glob("*.out/adapter_model.safetensors")]
            targets.want(f"{name}: all five keep the base's bits, and save the same adapters", saved == [saved[0]] * 5)
            model = AutoPeftModelForCausalLM.from_pretrained(f"{folder}/a.out", is_trainable=True, dtype=options.dtype)
        loaded = example.make_clients(model, options)
        losses[name] = held_out(loaded, loaded.parameters())
        for way in ("up", "down"):
            targets.check(f"{name}: bytes {way}, % above the adapters'", 100 * (run[way] / nbytes - 1), 0, 5)
    losses["pretrained"] = held_out(clients, initial)
    for client, party in enumerate(PARTIES):
        parameters = initial
        for round in range(options.rounds):
            parameters = clients.train(client, parameters, round)
        losses[f"{party} alone"] = alone = held_out(clients, parameters)
        targets.want(f"lower mean loss than {party} alone", bool(np.mean(losses["federated"]) < np.mean(alone)))
    rows = [(name, np.mean(each), *each) for name, each in losses.items()]
    print(tabulate(rows, ["held-out loss", "mean", *PARTIES], floatfmt=".3f"))
    save(args.json, "pycoll-federated-lora/1", options=words, adapter_bytes=nbytes, losses=losses, runs=runs)
    targets.exit()
