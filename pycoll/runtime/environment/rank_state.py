"""The files through which ranks report their state to `pycoll run`.

An exit code is not enough, since a rank may exit with 0 and leave others waiting for it. Each rank records its
progress, in a file of the folder that `pycoll run` has named. Other launchers name none.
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
    """The state of a rank that has reached pycoll.init(), or torch's init_process_group()."""

    BEGINNING = "waits for all ranks in init"
    JOINING = "waits to be let in"
    MEMBER = "has a communicator"
    RECOVERING = "waits for the other survivors of a failure"


def note(state: State) -> None:
    """Records this rank's state and process id."""
    _write("state", state.value)
    _write(f"process.{os.getpid()}", "")


def processes_of(folder: Path) -> set[int]:
    """Returns the ids of the processes that have noted a state."""
    return {int(file.name.split(".")[1]) for file in folder.glob("process.*")}


def publish(join_address: str) -> None:
    """Records the address at which this rank accepts requests to join."""
    _write("join", join_address)


def note_member(number: int | None) -> None:
    """Records this rank's member number in the job, which may differ from the rank that the launcher gave it.

    None means that the process is about to join a running job, and has no number yet.
    """
    _write("member", "" if number is None else str(number))


def note_change(own: int, lost: Iterable[int], joined: Iterable[int]) -> None:
    """Records that these members have left or joined the job. own: this rank's member number.

    Nothing is recorded unless `own` is the member number that the launcher has for this rank, since the group is then
    not the launcher's job.
    """
    with suppress(OSError, ValueError):
        if (file := own_file("member")) and member_of(file.parent, int(file.suffix[1:])) == own:
            for word, numbers in (("lost", lost), ("joined", joined)):
                for number in numbers:
                    _write(f"change.{word}.{number}", "")  # A name cannot be read while it is half written.


def reports_of(folder: Path, ranks: Iterable[int], first: Collection[int]) -> Iterator[Report]:
    """Yields a Report of the state of each of `ranks`, and then one for each member that was lost or has joined.

    Ranks that have not reached init() yield nothing, unless they were started later and are yet to join.
    folder: where the ranks write their files. first: the ranks that were started with the job, and not later.
    """
    words = {state.value: state.name.lower() for state in State}
    for rank in ranks:
        file = folder / f"member.{rank}"
        number = _read_or_empty(file) if file.exists() or rank not in first else str(rank)
        word = words.get(recorded_state(folder, rank))
        if not number or word == "joining":
            yield "joining", rank
        elif word:
            yield word, rank, int(number)
    for file in folder.glob("change.*"):
        _, change, number, _ = file.name.split(".")
        yield change, int(number)


def member_of(folder: Path, rank: int) -> int:
    """Returns the member number recorded by the process that `pycoll run` started as `rank`, or else `rank`."""
    return int(_read_or_empty(folder / f"member.{rank}") or rank)


def note_error(sentence: str) -> None:
    """Records the exception that ends this rank."""
    _write("error", sentence)


def error_of(folder: Path, rank: int) -> str:
    """Returns the error that a rank has recorded, or ""."""
    return _read_or_empty(folder / f"error.{rank}")


def own_file(kind: str) -> Path | None:
    """Returns the path of this rank's report file, or None unless `pycoll run` has started the rank.

    kind: the start of the file's name, such as "state" or "error".
    """
    folder, rank = os.environ.get("PYCOLL_RUN_DIR"), os.environ.get("PYCOLL_RUN_RANK")
    return Path(folder, f"{kind}.{rank}") if folder and rank else None


def _write(kind: str, text: str) -> None:
    if file := own_file(kind):
        with suppress(OSError):  # The folder may be on another machine.
            if file.parent.lstat().st_uid == os.geteuid():  # There, another user may have made one of that name.
                file.write_text(text, errors="replace")


def join_addresses(folder: Path, ended: Collection[int]) -> list[str]:
    """Returns the join addresses of all ranks that have published one and have not ended."""
    found = {int(file.suffix[1:]): file.read_text() for file in sorted(folder.glob("join.*"))}
    return [address for rank, address in found.items() if address and rank not in ended]


def recorded_state(folder: Path, rank: int) -> str:
    """Returns the state that a rank has recorded, or "" if it has not reached pycoll.init()."""
    return _read_or_empty(_state_file(folder, rank))


def ended_early(folder: Path, rank: int, ended: Collection[int]) -> str:
    """Returns an error text if a rank exited with code 0 while others wait for it in init(), and else "".

    ended: all ranks that have exited.
    """
    others = {_read_or_empty(file) for file in folder.glob("state.*") if int(file.suffix[1:]) not in ended}
    state = _read_or_empty(_state_file(folder, rank))
    if not state and State.BEGINNING.value in others:
        return "ended with exit code 0 before pycoll.init(), where others wait for it"
    return ""


def _state_file(folder: Path, rank: int) -> Path:
    return folder / f"state.{rank}"


def _read_or_empty(file: Path) -> str:
    return file.read_text() if file.exists() else ""
