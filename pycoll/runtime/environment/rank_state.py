"""What `pycoll run` knows of a rank beside its exit code: a rank may end with 0 and leave others waiting for it.

Each rank writes down how far it is, in a file of the folder that `pycoll run` has named. Other launchers name none.
"""

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Any

#: It is ("lost", number), ("joined", number), or (state, rank) followed by its member number if it has one.
Report = tuple[Any, ...]


class State(Enum):
    """Of a rank that has come as far as pycoll.init(), or torch's init_process_group()."""

    BEGINNING = "waits for all ranks in init"
    JOINING = "waits to be let in"
    MEMBER = "has a communicator"
    RECOVERING = "waits for the other survivors of a failure"


def note(state: State) -> None:
    """Of this rank."""
    _write("state", state.value)
    _write(f"process.{os.getpid()}", "")


def processes_of(folder: Path) -> set[int]:
    """The ids of the processes that have noted a state."""
    return {int(file.name.split(".")[1]) for file in folder.glob("process.*")}


def publish(join_address: str) -> None:
    """Where others may ask this rank to join."""
    _write("join", join_address)


def note_member(number: int | None) -> None:
    """What the job calls this rank since it has joined; the launcher may count otherwise. None: it is about to join."""
    _write("member", "" if number is None else str(number))


def note_change(own: int, lost: Iterable[int], joined: Iterable[int]) -> None:
    """These members have left or joined the job. own: this rank's number among them.

    A group that numbers its ranks in another way than the launcher knows is not the job.
    """
    with suppress(OSError, ValueError):
        if (file := own_file("member")) and member_of(file.parent, int(file.suffix[1:])) == own:
            for word, numbers in (("lost", lost), ("joined", joined)):
                for number in numbers:
                    _write(f"change.{word}.{number}", "")  # A name cannot be read while it is half written.


def reports_of(folder: Path, ranks: Iterable[int], first: Collection[int]) -> Iterator[Report]:
    """What these ranks say of themselves, and all of membership changes. first: those that were not started later."""
    words = {state.value: state.name.lower() for state in State}
    for rank in ranks:
        file = folder / f"member.{rank}"
        number = _state(file) if file.exists() or rank not in first else str(rank)
        word = words.get(said(folder, rank))
        if not number or word == "joining":
            yield "joining", rank
        elif word:
            yield word, rank, int(number)
    for file in folder.glob("change.*"):
        _, change, number, _ = file.name.split(".")
        yield change, int(number)


def member_of(folder: Path, rank: int) -> int:
    """The member number of the launcher's rank."""
    return int(_state(folder / f"member.{rank}") or rank)


def note_error(sentence: str) -> None:
    """The exception that ends this rank."""
    _write("error", sentence)


def error_of(folder: Path, rank: int) -> str:
    """What note_error() was given; "" if nothing."""
    return _state(folder / f"error.{rank}")


def own_file(kind: str) -> Path | None:
    """This rank's file of that kind; None unless `pycoll run` has started it."""
    folder, rank = os.environ.get("PYCOLL_RUN_DIR"), os.environ.get("PYCOLL_RUN_RANK")
    return Path(folder, f"{kind}.{rank}") if folder and rank else None


def _write(kind: str, text: str) -> None:
    if file := own_file(kind):
        with suppress(OSError):  # the folder is on another machine
            if file.parent.lstat().st_uid == os.geteuid():  # There, another user may have made one of that name.
                file.write_text(text, errors="replace")


def join_addresses(folder: Path, ended: Collection[int]) -> list[str]:
    """Of all ranks that have one, but those that have ended."""
    found = {int(file.suffix[1:]): file.read_text() for file in sorted(folder.glob("join.*"))}
    return [address for rank, address in found.items() if address and rank not in ended]


def said(folder: Path, rank: int) -> str:
    """How far a rank is, by its own word; "" if it has not come to pycoll.init()."""
    return _state(_file(folder, rank))


def ended_early(folder: Path, rank: int, ended: Collection[int]) -> str:
    """What others wait for in vain from a rank that ended with exit code 0; "" if nothing. ended: all that have."""
    others = {_state(file) for file in folder.glob("state.*") if int(file.suffix[1:]) not in ended}
    state = _state(_file(folder, rank))
    if not state and State.BEGINNING.value in others:
        return "ended with exit code 0 before pycoll.init(), where others wait for it"
    return ""


def _file(folder: Path, rank: int) -> Path:
    return folder / f"state.{rank}"


def _state(file: Path) -> str:
    return file.read_text() if file.exists() else ""
