"""The interface through which a Handover moves objects to new members. See docs/internals/membership.md."""

from functools import singledispatch
from typing import Any, NamedTuple


class Change(NamedTuple):
    """A change of members, which is the same on all of them."""

    comm: Any  # The communicator of the new members.
    root: int  # A rank in it that has the training state.
    is_join: bool  # If not, ranks were only lost.


class Follower:
    """The part of an object that depends on the members. A subclass overrides what it needs."""

    calls = 0  # Background collectives that it has started since the last change.

    def is_ready(self) -> bool:
        """Whether ranks may join now."""
        return True

    def is_stale(self) -> bool:
        """Whether it needs a new communicator, even if the job has noticed no loss."""
        return False

    def prepare(self, change: Change) -> Any:
        """Does the collective part of a change, and returns a plan for commit(). A further loss makes all repeat it."""

    def commit(self, plan: Any) -> None:
        """Applies the plan of the last prepare(), which all survivors have finished. It must not communicate."""

    def abandon(self, why: str) -> None:
        """Fails a background collective that still waits for ranks which will not start it."""

    def extra_state(self, *, is_member: bool) -> dict[str, Any]:
        """Returns, by name, the stateful objects that a joining rank gets besides the Handover's own."""
        return {}


@singledispatch
def follower_of(owner: object) -> Any:
    """Returns the Follower of a Batches, a Snapshot or a pycoll optimizer, which register here; else None."""
    return None
