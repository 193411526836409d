"""The command line of `pycoll run`."""

import argparse
from pathlib import Path

from ..._build_info import VERSION
from ...runtime.environment.settings import IMPOSED_CODECS
from .. import host_options, values
from .elastic import Elastic
from .hosts import Part
from .preflight import Expected


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("-n", "-np", "--ranks", type=int, help="number of ranks (default: one per host slot, or 2 on this machine)")
    host_options.add_to(parser, "hosts to run on")
    add(
        "--launcher",
        type=str.lower,
        choices=("auto", "mpi", "env"),
        default="auto",
        help="start ranks with mpirun, or directly with environment variables "
        "(default: auto, which takes ssh for --hosts and --hostfile, and otherwise MPI if available)",
    )
    add(
        "--ulfm",
        choices=("on", "off"),
        help="Open MPI 5's fault tolerance; off allows UCX, OFI and PSM2, but a lost rank then aborts the job",
    )
    add(
        "--bind",
        choices=("auto", "core", "none"),
        default="auto",
        help="CPU binding (default: auto, which divides the cores among the ranks if there are enough)",
    )
    add("--transport", type=str.lower, choices=("auto", "shm", "mpi", "tcp"), help="sets PYCOLL_TRANSPORT")
    add("--timeout", type=values.deadline, metavar="S", help="timeout of each operation: sets PYCOLL_TIMEOUT")
    gloo = parser.add_mutually_exclusive_group().add_argument
    gloo("--keep-gloo", action="store_true", help="keep torch's Gloo, and NCCL too: sets PYCOLL_REPLACE_GLOO=0")
    gloo("--replace-gloo", action="store_true", help="replace Gloo (the default) despite PYCOLL_REPLACE_GLOO=0")
    add("--keep-nccl", action="store_true", help="keep NCCL between hosts, in plaintext: sets PYCOLL_KEEP_NCCL")
    add("--replace-jax", action="store_true", help="run JAX's CPU collectives over pycoll: sets PYCOLL_REPLACE_JAX")
    method = parser.add_mutually_exclusive_group().add_argument
    method(
        "--codec",
        type=str.lower,
        choices=IMPOSED_CODECS,
        help="compress the gradients of an unchanged DDP, FSDP2 or HSDP script between hosts: sets PYCOLL_CODEC",
    )
    method(
        "--sync-every",
        type=values.count,
        metavar="N",
        help="let the hosts of an unchanged DDP script take N local steps between exchanges: sets PYCOLL_SYNC_EVERY",
    )
    add(
        "--secure", action="store_true", help="use mTLS also within a host, and refuse MPI and Gloo: sets PYCOLL_SECURE"
    )
    add("--audit", type=Path, metavar="FILE", help="write a secure job's audit log to FILE: sets PYCOLL_AUDIT")
    add(
        "--env",
        action="append",
        default=[],
        metavar="NAME[=VALUE]",
        help="set or forward an environment variable; may be repeated",
    )
    add(
        "--grace",
        type=values.deadline,
        default=10,
        metavar="S",
        help="time that the other ranks get to exit after one fails (default: 10)",
    )
    add(
        "--elastic",
        type=Elastic.parse,
        metavar="MIN[:MAX]",
        help="continue while at least MIN ranks remain, and start new ranks up to MAX",
    )
    add("--history", type=Path, metavar="FILE", help="log rank starts and exits to FILE, as JSON lines")
    add("--log-dir", type=Path, metavar="DIR", help="also write each rank's output to DIR/rankN.log")
    add("--timeline", type=Path, metavar="FILE", help="write a Chrome trace of all ranks: sets PYCOLL_TIMELINE")
    add("--flight-dir", type=Path, metavar="DIR", help="folder for flight records: sets PYCOLL_FLIGHT_DIR")
    add("--quiet", "-q", action="store_true", help="do not print the time breakdown at exit")
    add("--tag", action="store_true", help="prefix each line with the rank that wrote it")
    add("--verbose", "-v", action="store_true", help="print the command before running it")
    add("--dry-run", action="store_true", help="print the command without running it")
    add("--version", action="version", version=f"pycoll {VERSION}")
    add("--part", type=Part.parse, help=argparse.SUPPRESS)  # this host's share of a job on several hosts
    add("--name-of-first", default="", help=argparse.SUPPRESS)
    add("--name-of-host", default="", help=argparse.SUPPRESS)  # the launcher's name for this host
    add("--expected", type=Expected.parse, help=argparse.SUPPRESS)
    add("--keys-by-input", action="store_true", help=argparse.SUPPRESS)
    add("--input-terminal", help=argparse.SUPPRESS)  # the launcher's terminal, for ranks on its own machine
    add("-m", dest="module", action="store_true", help="the program is a Python module")
    add("program", help="a Python script, a module (with -m), or any program")
    add("arguments", nargs=argparse.REMAINDER, help="arguments for the program")
