"""Selects the running job that a command refers to: one with a rank on this machine, or one at an address."""

import argparse
import json
import os
import re
import sys
from collections.abc import Sequence
from contextlib import closing, suppress

from _pycoll_startup.state import secured_by

from ...base.files import trimmed
from ...base.logger import counted
from ...errors import Error
from ...runtime.control.dial import dial
from ...runtime.control.tls_connection import NeedsCertificate
from ...runtime.environment import variables
from ...runtime.security.key import Key, split_address
from ...runtime.security.user_key import user_secret
from ..error import CommandError
from .job import RunningJob, running_jobs

_REPLY_TIMEOUT = 10.0  # seconds for a member to answer


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_mutually_exclusive_group().add_argument
    add("--job", metavar="ID", help="the job's id, or part of its command line (default: the newest job)")
    add(
        "--at",
        metavar="ADDRESS",
        help="connect to a job at its comm.join_address; needs its key, or PYCOLL_IDENTITY",
    )


def choose(args: argparse.Namespace, *, certified: bool = False) -> RunningJob:
    """Returns the job that --job or --at selects, or by default the newest on this machine.

    certified: authenticate with the certificate from PYCOLL_IDENTITY or the secret even to ranks on this machine, and
        raise CommandError if several jobs match.
    """
    if args.at:
        return _job_at(args.at, args.command)
    wanted, jobs = args.job, running_jobs(_certified(args.command, _own_secret()) if certified else None)
    jobs = [job for job in jobs if not wanted or wanted == job.id or wanted in job.program]
    if not jobs:
        raise CommandError(f"no job of yours{f' like {wanted!r}' if wanted else ''} has a rank on this machine")
    if certified and len(jobs) > 1:
        raise CommandError(f"wanted --job with one of {', '.join(f'{job.id} ({job.program})' for job in jobs)}")
    for other in jobs[1:]:
        print(
            f"pycoll top: --job {other.id} shows {other.program}, {counted(len(other.ranks), 'rank')}", file=sys.stderr
        )
    return jobs[0]


def _job_at(address: str, command: str) -> RunningJob:
    keys, places = zip(*(split_address(each.strip()) for each in address.split(",")), strict=True)
    place = ",".join(places)
    if not all(re.fullmatch(r".+:\d+(/\w+)?", each) for each in places):
        raise CommandError(f"--at {place}: wanted HOST:PORT, as in a member's comm.join_address")
    secret = _own_secret(keys[0])
    try:
        if not secured_by():
            with suppress(NeedsCertificate):  # A secure job's address looks like any other.
                return _query_job(places, Key(trimmed(secret), "given"))
        return _query_job(places, _certified(command, secret))
    except (OSError, ValueError) as error:
        raise CommandError(f"--at {place}: {error}") from None


def _query_job(places: Sequence[str], key: Key) -> RunningJob:
    with closing(dial(places, key, _REPLY_TIMEOUT, once=True)) as member:
        member.request("job", b"", _REPLY_TIMEOUT)
        return RunningJob(json.loads(member.receive(_REPLY_TIMEOUT)), key)


def _own_secret(address_key: Key | None = None) -> str:
    """Returns the job's secret from the address, PYCOLL_SECRET or the user's key, or "" with PYCOLL_IDENTITY."""
    if variables.path("PYCOLL_IDENTITY"):
        return ""
    return address_key.secret if address_key else os.environ.get("PYCOLL_SECRET") or user_secret()


def _certified(command: str, secret: str) -> Key:
    from ...runtime.security.rank_guard import Sources, guard_of_caller  # It imports cryptography.

    sources = Sources(secret, variables.path("PYCOLL_IDENTITY"), variables.path("PYCOLL_POLICY"))
    try:
        return Key("", "given", guard_of_caller(command, sources))
    except Error as error:
        raise CommandError(str(error).removeprefix(f"{command}: ")) from None
