"""The command lines and configuration files of Flower's deployment runtime."""

import json
import os
from pathlib import Path

from harness import BENCH, ROOT

from .tasks import Job

PROGRAMS = ROOT / ".venvs/flower" / "bin"
OFFLINE = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
}
TASK_POLL = 0.25  # Flower's default is 1 s. Every poll is an HTTP request, which takes CPU time from the round.
NODE_PORT = 7100  # SuperNodes may share a host, so each adds its number.

PROJECT = """\
[project]
name = "rounds"
version = "1.0.0"
[tool.flwr.app]
publisher = "pycoll"
[tool.flwr.app.components]
serverapp = "app:server"
clientapp = "app:client"
[tool.flwr.app.config]
job = {job}
"""
CONNECTION = """\
[superlink]
default = "bench"
[superlink.bench]
address = "{address}"
root-certificates = "{folder}/ca.pem"
"""


def server(job: Job) -> list[str]:
    folder, (host, port) = job["folder"], job["address"].split(":")
    options = [f"--host={host}", f"--port={port}", f"--ssl-ca-certfile={folder}/ca.pem"]
    options += [f"--ssl-certfile={folder}/cert.pem", f"--ssl-keyfile={folder}/key.pem"]
    return _command(Path(folder, "superlink"), "flower-superlink", *options)


def node(job: Job, client: int) -> list[str]:
    options = [f"--superlink={job['address']}", f"--root-certificates={job['folder']}/ca.pem"]
    options += [f"--port={NODE_PORT + client}", f"--node-config=client={client}"]
    return _command(Path(job["folder"], f"supernode{client}"), "flower-supernode", *options)


def submission(job: Job) -> list[str]:
    """Writes the app, and returns the command that submits it."""
    app, home = Path(job["folder"], "app"), Path(job["folder"], "user")
    app.mkdir()
    (app / "pyproject.toml").write_text(PROJECT.format(job=json.dumps(json.dumps(job))))
    (app / "app.py").write_text(
        "from federations import flower_app\n\nserver = flower_app.server\nclient = flower_app.client\n"
    )
    home.mkdir()
    (home / "config.toml").write_text(CONNECTION.format(**job))
    return _command(home, "flwr", "run", str(app), "bench", "--stream")


def _command(home: Path, *command: str) -> list[str]:
    paths = [f"PATH={PROGRAMS}{os.pathsep}{os.environ['PATH']}", f"PYTHONPATH={BENCH}", f"FLWR_HOME={home}"]
    return ["env", *paths, f"FLWR_SUPEREXEC_TASK_POLL_INTERVAL={TASK_POLL}", *command]
