"""Prepares the outputs of a job: logs, the timeline, flight records and the time breakdown."""

import argparse
import errno
import shlex
import tempfile
from contextlib import suppress
from pathlib import Path

from ..error import CommandError
from .lines import warn_unwritable


def outputs_of(args: argparse.Namespace) -> dict[str, str]:
    """Returns the environment variables that tell the ranks which logs, traces and reports to write, and where.

    It creates the output folders now, so that a bad path fails early.
    """
    env = {"PYCOLL_RUN_BREAKDOWN": "0" if args.quiet else "1"}
    if args.tag:
        env["PYCOLL_RUN_TAG"] = "1"
    if args.log_dir:
        env["PYCOLL_RUN_LOGS"] = str(_create_output_folder("--log-dir", args.log_dir))
    if args.flight_dir:
        env["PYCOLL_FLIGHT_DIR"] = str(_create_output_folder("--flight-dir", args.flight_dir))
    if args.timeline:
        if args.timeline.exists() and not args.timeline.is_file():
            raise CommandError(f"--timeline {args.timeline}: wanted a regular file such as out.json.gz")
        env["PYCOLL_TIMELINE"] = str(_create_output_folder("--timeline", args.timeline.parent) / args.timeline.name)
    if args.audit:
        env["PYCOLL_AUDIT"] = str(_create_output_folder("--audit", args.audit.parent) / args.audit.name)
    return env


def _create_output_folder(option: str, path: Path) -> Path:
    try:
        path.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=path).close()
    except OSError as error:
        refuse_unless_full(option, path, error)
    return path.resolve()


def refuse_unless_full(option: str, path: Path, error: OSError) -> None:
    """Raises CommandError for a bad path, but only warns of a full disk, which should not fail a restarted job."""
    if error.errno not in (errno.ENOSPC, errno.EDQUOT):
        raise CommandError(f"{option} {path}: {error.strerror}") from None
    warn_unwritable(f"{option} {path}", error)


def job_folder() -> tempfile.TemporaryDirectory[str]:
    """Creates the temporary folder in which ranks report to `pycoll run`, in /dev/shm if the usual place fails."""
    try:
        return tempfile.TemporaryDirectory(prefix="pycoll-run-", ignore_cleanup_errors=True)
    except OSError as error:
        with suppress(OSError):
            return tempfile.TemporaryDirectory(prefix="pycoll-run-", dir="/dev/shm", ignore_cleanup_errors=True)
        raise CommandError(
            f"the job's folder cannot be created: {error.strerror}; set TMPDIR to a writable one"
        ) from None


def last_lines(folder: Path, failed: bool) -> list[str]:
    """Returns the closing lines from the job's folder: the time breakdown, or after a failure how to diagnose it."""
    file = folder / ("flight" if failed else "breakdown")
    text = file.read_text() if file.exists() else ""
    return [f"to diagnose the failure: pycoll explain {shlex.quote(text)}"] if failed and text else text.splitlines()
