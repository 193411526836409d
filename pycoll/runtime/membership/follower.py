"""The interface through which a Handover updates objects, such as optimizers, when ranks join or are lost.

See docs/internals/membership.md.
"""

from functools import singledispatch
from typing import Any, NamedTuple


class Change(NamedTuple):
    """Describes a membership change. All members get the same description."""

    comm: Any  # The communicator of the new members.
    root: int  # A rank in it that has the training state.
    is_join: bool  # If not, ranks were only lost.


class Follower:
    """The callbacks through which a Handover adapts an object, such as an optimizer, to a membership change.

    A subclass overrides the ones that it needs.
    """

    calls = 0  # Background collectives that it has started since the last change.

    def is_ready(self) -> bool:
        """Whether the object is in a state in which new ranks may join."""
        return True

    def is_stale(self) -> bool:
        """Whether the object needs a new communicator, even if the job has not noticed a lost rank."""
        return False

    def prepare(self, change: Change) -> Any:
        """Runs the communication that a membership change needs, and returns a plan for commit(). Collective.

        If another rank is lost meanwhile, all survivors call it again.
        """

    def commit(self, plan: Any) -> None:
        """Applies the plan of the last prepare(), which all survivors have finished. It must not communicate."""

    def abandon(self, why: str) -> None:
        """Aborts a background collective that is waiting for ranks that will never start it."""

    def extra_state(self, *, is_member: bool) -> dict[str, Any]:
        """Returns, by name, further objects whose state a joining rank must get, besides those given to the Handover.

        is_member: False on the rank that is joining.
        """
        return {}


@singledispatch
def follower_of(owner: object) -> Any:
    """Returns the Follower of a Batches, a Snapshot or a pycoll optimizer, or None for any other object.

    Those classes register their own implementations of this function.
    """
    return None
