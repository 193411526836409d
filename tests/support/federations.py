"""A deployed federation whose server and parties are forks, and the simulation that it must equal."""

import dataclasses
import logging
import os
import pickle
import signal
from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np
from workers.federated_ranks import Alone, Sines

import pycoll.federated.deployed.client  # They are imported once, before the forks.
import pycoll.federated.deployed.journal
import pycoll.federated.secure.round  # noqa: F401
from pycoll import federated
from pycoll.runtime.control.sockets import free_port
from support.secure_jobs import HERE, events, forks, parties, well
from support.waiting import DEADLINE, until

NAMES = ["a", "b", "c", "d", "e"]


class Waves(Sines):
    """Five clients in float32 with all that methods may need."""

    metrics = ("error",)

    def __init__(self):
        super().__init__(dtype=np.float32)

    def __len__(self):
        return len(NAMES)

    def evaluate(self, client, parameters):
        return 2 + client, {"error": float(np.abs(self.target(client) - parameters).mean())}

    def fisher(self, client, parameters, round, samples):
        return self.target(client) ** 2

    def label_counts(self, client, classes):
        return np.arange(classes) * client


def identities(folder):
    parties(folder, server="member", stranger="client", watcher="observer", **dict.fromkeys(NAMES, "client"))
    return folder


def simulated(method, rounds, clients=Waves, reports=None):
    """The reports and the parameters. reports: of a deployed run, whose participants it has."""
    if reports:
        method = dataclasses.replace(method, dropout=lambda round, client: client not in reports[round].reported)
    federation = federated.Federation(clients(), method, Alone())
    return federation.run(rounds), federation.parameters


class Deployment(ExitStack):
    """Processes end with its `with`. With `hosts`, the server is on the first and each party on its own."""

    def __init__(self, keys, folder, method=None, rounds=3, clients=Waves, hosts=HERE, **settings):
        super().__init__()
        self.keys, self.folder, self.hosts = keys, folder, hosts
        self.method, self.rounds, self.clients = method or federated.Method(), rounds, clients
        self.audit, self.port, self.processes = folder / "audit.jsonl", free_port(), {}
        self.settings = {"parties": NAMES, "audit": self.audit, "wait": DEADLINE, "timeout": DEADLINE} | settings
        if self.method.privacy:
            self.settings.setdefault("state", folder / "state")
        self.address = f"{hosts.address(0)}:{self.port}"

    def fork(self, name, body):
        place = 0 if self.hosts is HERE or name == "server" else 1 + NAMES.index(name)

        def run(_):
            logging.root.handlers.clear()  # pytest's would keep the log from stderr.
            body()

        self.processes[name] = self.enter_context(forks([{}], run, self.hosts, [place]))

    def serve(self, before_report=lambda report: None):
        def note(report):
            before_report(report)
            with (self.folder / "reports").open("ab") as file:
                file.write(pickle.dumps(report).hex().encode() + b"\n")

        def body():
            server = federated.Server(self.port, identity=self.keys / "server", **self.settings)
            federation = federated.Federation(self.clients(), self.method, deployment=server)
            federation.run(self.rounds, note)
            np.save(self.folder / "server.npy", federation.parameters)
            if self.method.privacy:
                print(federation.epsilon(1e-5))

        self.fork("server", body)

    def join(self, *names, prepare=lambda: None, clients=None, method=None, keeps=False):
        def body(name):
            prepare()
            state = self.folder / name if keeps or self.method.privacy else None
            party = federated.Party(self.address, self.keys / name, state)
            federation = federated.Federation((clients or self.clients)(), method or self.method, deployment=party)
            federation.run(self.rounds)
            np.save(self.folder / f"{name}.npy", federation.parameters)

        for name in names:
            self.fork(name, lambda name=name: body(name))

    def signal(self, name, number=signal.SIGKILL):
        os.kill(self.processes[name].pids[0], number)
        if number == signal.SIGKILL:
            self.end(name)

    def end(self, name):
        return self.processes[name].wait(DEADLINE)[0]

    def reports(self):
        path = self.folder / "reports"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [pickle.loads(bytes.fromhex(line)) for line in lines]

    def reach(self, is_wanted):
        """Until the latest report is so."""

        def has_come():
            assert self.processes["server"].running(), self.end("server")
            return any(map(is_wanted, self.reports()[-1:]))

        until(has_come)

    def finish(self, *names):
        """These parties end well, with the server's parameters."""
        well([self.end(name) for name in ("server", *names)])
        parameters = np.load(self.folder / "server.npy")
        for name in names:
            np.testing.assert_array_equal(np.load(self.folder / f"{name}.npy"), parameters)
        return SimpleNamespace(reports=self.reports(), parameters=parameters)

    def events(self, *kinds):
        return events(self.audit, *kinds)
