"""Checks that each host has the working directory, Python, pycoll and the script, and names the hosts that do not.

The checks are part of the command that starts a host's ranks, so they need no extra round trip.
"""

import importlib.util
import os
import re
import shlex
import subprocess
import sys
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

from ..._build_info import VERSION
from ...runtime.environment.hostlist import Host
from ..error import CommandError
from .supervise import exit_code

_NO_FOLDER, _NO_PYTHON, _NO_CONNECTION = 66, 69, 255  # exit codes of a remote shell; the last is ssh's own
_PYTHON_EXECUTABLE_NAME = re.compile(r"python[\d.]*t?")


def guarded(words: Sequence[str]) -> str:
    """Returns a shell command that runs `words` on a host, in the launcher's working directory.

    It exits with a distinct code if the host lacks that directory or the launcher's Python executable.
    """
    folder, python = shlex.quote(str(Path.cwd())), shlex.quote(sys.executable)
    return f"cd {folder} || exit {_NO_FOLDER}; test -x {python} || exit {_NO_PYTHON}; exec {shlex.join(words)}"


class Source(NamedTuple):
    """The Python script or module that ranks run.

    checksum: the checksum of its file, or 0 if this machine lacks the file or the program is not a Python one.
    """

    name: str = ""
    checksum: int = 0


def source_of(program: Sequence[str], env: Mapping[str, str]) -> Source:
    """Returns the script or module that `program` runs, with its checksum.

    program: the words of the command as `pycoll run` takes them, with -m before a module.
    env: the ranks' environment variables.
    """
    words = iter(program)
    if _PYTHON_EXECUTABLE_NAME.fullmatch(Path(program[0]).name):
        next(words)
    for word in words:
        if word == "-m":
            module = next(words, "")
            return Source(f"module {module}", _checksum(_file_of(module, env)))
        if not word.startswith("-") or word == "-c":
            return Source(word, _checksum(word)) if word.endswith(".py") else Source()
    return Source()


def _file_of(module: str, env: Mapping[str, str]) -> str | None:
    """Returns the file that `python -m module` would run, or None. It imports nothing, so that no user code runs."""
    top, *inner = module.split(".")
    folders = [str(Path.cwd()), *filter(None, env.get("PYTHONPATH", "").split(os.pathsep)), *sys.path[1:]]
    with suppress(ImportError, ValueError):
        spec = PathFinder.find_spec(top, folders) or importlib.util.find_spec(top)  # An editable install has a finder.
        for name in inner:
            spec = spec and PathFinder.find_spec(name, list(spec.submodule_search_locations or ()))
        if spec and spec.submodule_search_locations:
            spec = PathFinder.find_spec("__main__", list(spec.submodule_search_locations))
        return spec.origin if spec else None
    return None


def _checksum(file: str | None) -> int:
    """Returns a nonzero checksum of the file, or 0 if it is unreadable. Like Python, it ignores line endings."""
    with suppress(OSError):
        if file and Path(file).is_file():
            return 1 + zlib.crc32(b"\n".join(Path(file).read_bytes().splitlines()))
    return 0


class Expected(NamedTuple):
    """What every host must match: the launcher's version of pycoll, and the checksum of its script or module."""

    version: str
    checksum: int

    def __str__(self) -> str:
        return f"{self.version},{self.checksum}"

    @staticmethod
    def parse(text: str) -> Expected:
        version, checksum = text.split(",")
        return Expected(version, int(checksum))

    def check(self, source: Source) -> None:
        """Raises CommandError if this host's pycoll version or script (`source`) differs from the launcher's.

        The script is not compared if the launcher lacks it, which is allowed if no rank runs on the launcher's machine.
        """
        if self.version != VERSION:
            raise CommandError(f"it has pycoll {VERSION}, and the launcher {self.version}; install the same on all")
        if self.checksum and not source.checksum:
            raise CommandError(f"{source.name} is missing or unreadable in {Path.cwd()}; copy it there")
        if self.checksum and self.checksum != source.checksum:
            raise CommandError(f"{source.name} differs from the launcher's copy; give all hosts the same")


class Starts:
    """The launcher's record of which hosts have started their ranks. `processes` are the hosts' remote shells."""

    def __init__(self, hosts: Sequence[Host], processes: Sequence[subprocess.Popen]) -> None:
        self._hosts, self._processes = hosts, processes
        self._script_checksums: list[int | None] = [None] * len(hosts)
        self._refusing_hosts: set[int] = set()  # These hosts have printed their own reason.

    def on_message(self, node: int, words: Sequence[str]) -> None:
        """Records a host's "started CHECKSUM" or "refused 0"."""
        if words[0] == "started":
            self._script_checksums[node] = int(words[1])
        else:
            self._refusing_hosts.add(node)

    def have_failed(self) -> bool:
        """Returns whether the job can no longer start."""
        return self.are_refused() or bool(self._unexplained_exits())

    def are_refused(self) -> bool:
        """Returns whether a host is known to lack the working directory or Python, or to have rejected the job.

        A host whose script differs from another host's also counts.
        """
        return bool(
            self._refusing_hosts
            or self._mismatched_scripts()
            or {_NO_FOLDER, _NO_PYTHON} & {*self._unexplained_exits().values()}
        )

    def sentences(self) -> list[str]:
        """Returns an error message for each failed host that has not printed its own.

        The list is complete once all of the hosts' output has been read.
        """
        found = [
            f"host {self._hosts[node].name}: {_explain_exit_code(code)}"
            for node, code in self._unexplained_exits().items()
        ]
        for host, first in self._mismatched_scripts():
            found.append(f"host {host.name}: the script differs from the copy on {first.name}; give all hosts the same")
        return found

    def _unexplained_exits(self) -> dict[int, int]:
        """Returns the exit codes of the remote shells that have failed without a message from pycoll."""
        nodes = [
            node
            for node, checksum in enumerate(self._script_checksums)
            if checksum is None and node not in self._refusing_hosts
        ]
        return {node: code for node in nodes if (code := exit_code(self._processes[node]))}

    def _mismatched_scripts(self) -> list[tuple[Host, Host]]:
        """Returns a pair (host, first host) for each host whose script differs from the first host's.

        This matters only if the launcher lacks the script. Otherwise each host has compared its own with the
        launcher's.
        """
        known = [
            (host, checksum) for host, checksum in zip(self._hosts, self._script_checksums, strict=True) if checksum
        ]
        return [(host, known[0][0]) for host, checksum in known if checksum != known[0][1]]


def _explain_exit_code(code: int) -> str:
    if code == _NO_FOLDER:
        return f"the folder {Path.cwd()} is missing or closed; create it, or start in one that all hosts have"
    if code == _NO_PYTHON:
        return f"Python is missing at {sys.executable}; install it with pycoll at that path"
    if code == _NO_CONNECTION:
        return f"the remote shell cannot connect or log in (exit code {code})"
    wanted = f"a remote shell that reaches it, and pycoll {VERSION} in {sys.executable} there"
    return f"pycoll did not start (exit code {code}); wanted {wanted}"
