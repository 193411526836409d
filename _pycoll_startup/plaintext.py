"""Reports or refuses the process groups that pycoll does not carry, since Gloo and NCCL send plaintext."""

import functools
import os
import sys
from typing import Any, NamedTuple, NoReturn

from torch.distributed import distributed_c10d as c10d

from .state import KEEP_NCCL, forbids_plaintext, is_mpi_chosen, keeps_gloo, secured_by, wants_encryption

REPLACE_GLOO = "PYCOLL_REPLACE_GLOO"


class Obstacle(NamedTuple):
    """The reason why pycoll cannot carry a process group, and the remedy.

    is_chosen: the program or its user chose a setting that needs torch's backend. False if pycoll failed to replace it.
    """

    reason: str
    remedy: str
    is_chosen: bool = True


def is_nccl(backend: str) -> bool:
    """Returns whether this is one of torch's names for NCCL, such as "nccl2" or "nccl-lazy"."""
    return backend.startswith("nccl")


def is_for_accelerators(backend: str) -> bool:
    return is_nccl(backend) or backend in ("xccl", "ucc")


def title_of(backend: str) -> str:
    return "Gloo" if backend == "gloo" else "NCCL" if is_nccl(backend) else backend.upper()


def refuse_earlier_groups() -> None:
    """Raises InvalidArgument if a process group exists already that a secure job would have replaced."""
    configs, variable = " ".join(getattr(c10d._world, "pg_backend_config", {}).values()), secured_by()
    late = Obstacle(f"{variable} was set after torch was imported", f"set {variable} before Python starts")
    if "gloo" in configs:
        refuse("Gloo", late.reason, late.remedy)
    if ":nccl" in configs and forbids_plaintext():
        refuse_nccl(late)


def report_groups() -> None:
    """Makes rank 0 of each existing or future Gloo group warn that its traffic is not encrypted.

    Call it once, in a process that does not replace Gloo.
    """
    if not c10d.is_gloo_available() or gloo_has_tls():
        return
    line = f"the traffic of Gloo is not encrypted; {REPLACE_GLOO}=1 encrypts it, and {REPLACE_GLOO}=0 accepts plaintext"
    configs = getattr(c10d._world, "pg_backend_config", {})
    if any("gloo" in config and group.rank() == 0 for group, config in list(configs.items())):
        print_once(line)
    construct = c10d.ProcessGroupGloo.__init__

    def construct_and_report(self: Any, *given: Any, **named: Any) -> None:
        construct(self, *given, **named)
        if self.rank() == 0 and not keeps_gloo():
            print_once(line)

    c10d.ProcessGroupGloo.__init__ = construct_and_report


def report_one_machine(names: set[str]) -> None:
    """Says that a group with NCCL keeps its backends within one machine, if the user would expect otherwise."""
    if secured_by() or ("gloo" in names and is_replace_gloo_set()):
        backends = " and ".join(map(title_of, sorted(names - {"pycoll"})))
        print_once(f"a process group within one machine stays on {backends}, without encryption")


def check_other_backends(asked: str, names: set[str], *, is_first: bool) -> None:
    """Checks the backends of a process group that is left to torch, and warns of unencrypted ones.

    If the job wants encryption, a backend that pycoll cannot replace, such as XCCL, is allowed only if the program has
    named it. If torch has chosen it, this raises InvalidArgument, unless the user has chosen an MPI launcher.
    """
    plain = sorted(name for name in names if name in ("gloo", "mpi") or is_for_accelerators(name))
    if wants_encryption() and set(plain) - {"gloo"}:
        backends = " and ".join(map(title_of, plain))
        if asked == c10d.Backend.UNDEFINED and not (is_nccl(plain[-1]) or is_mpi_chosen()):
            remedy = f'pass backend="pycoll" to init_process_group() to encrypt it, or "{plain[-1]}" to accept that'
            refuse(backends, "torch chooses that for this machine's accelerator", remedy)
        if is_first:
            print_once(f'the traffic of {backends} is not encrypted; that of the backend "pycoll" would be')
    elif "gloo" in names:
        reason = f'it is "{asked}", whose other backend needs a group of torch\'s own class'
        check_gloo_fallback(Obstacle(reason, 'new_group(backend="gloo") would run over pycoll'), is_first=is_first)


def check_gloo_fallback(obstacle: Obstacle, *, is_first: bool) -> None:
    """Checks that a process group may stay on Gloo, and prints the reason if the user would not expect it to stay.

    Raises InvalidArgument in a secure job (PYCOLL_SECURE or PYCOLL_IDENTITY). It also raises in any other job that
    wants encryption, unless the obstacle is the user's own choice.
    """
    if secured_by():
        refuse("Gloo", obstacle.reason, obstacle.remedy)
    if wants_encryption() and not obstacle.is_chosen:
        refuse("Gloo", obstacle.reason, f"{obstacle.remedy}, or accept that with {REPLACE_GLOO}=0")
    is_plaintext = wants_encryption() and not gloo_has_tls()
    if is_first and (is_replace_gloo_set() or is_plaintext or not obstacle.is_chosen):
        suffix = " without encryption" * is_plaintext
        print_once(f"a process group stays on Gloo{suffix}, since {obstacle.reason}; {obstacle.remedy}")


def refuse_nccl(obstacle: Obstacle) -> NoReturn:
    refuse("NCCL", obstacle.reason, f"{obstacle.remedy}, or accept that with {KEEP_NCCL}")


def refuse(backend: str, reason: str, remedy: str) -> NoReturn:
    from pycoll.errors import InvalidArgument

    job = "secure job" if secured_by() else "job"
    raise InvalidArgument(f"{backend} would carry a process group of this {job} in plaintext, since {reason}; {remedy}")


def gloo_has_tls() -> bool:
    return os.environ.get("GLOO_DEVICE_TRANSPORT", "").strip().upper() == "TCP_TLS"


def is_replace_gloo_set() -> bool:
    return bool(os.environ.get(REPLACE_GLOO, "").strip())


@functools.cache
def print_once(sentence: str) -> None:
    """Writes a line to stderr once. It bypasses the logger, whose records frameworks filter."""
    sys.stderr.write(f"pycoll: {sentence}\n")
