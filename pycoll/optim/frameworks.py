"""Lets DistributedOptimizer take a Keras optimizer."""

import sys
from typing import Any

from ..errors import InvalidArgument


def distribute_keras(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Distributes and returns the optimizer in these DistributedOptimizer arguments if it is Keras 3's; else None."""
    optimizers = getattr(sys.modules.get("keras"), "optimizers", None)
    if not isinstance(args[0] if args else kwargs.get("optimizer"), getattr(optimizers, "Optimizer", ())):
        return None
    if (version := sys.modules["keras"].__version__).startswith("2."):
        raise InvalidArgument(f"DistributedOptimizer: got an optimizer of Keras {version}, wanted Keras 3")
    from ..keras.optimizer import distribute

    return distribute(*args, **kwargs)


class TakesKeras:
    """A mixin whose __new__ returns a distributed Keras optimizer if it is given a Keras optimizer.

    That is not an instance of the class, so Python skips __init__.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return distribute_keras(args, kwargs) or super().__new__(cls)
