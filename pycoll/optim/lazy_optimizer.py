"""A proxy for DistributedOptimizer in Keras programs, which works without torch installed."""

import importlib.util
import sys
from typing import Any

from .frameworks import distribute_keras


def avoids_torch() -> bool:
    """Whether the program seems to use Keras: torch is not imported, and Keras is imported or torch not installed."""
    return not sys.modules.get("torch") and ("keras" in sys.modules or not importlib.util.find_spec("torch"))


class LazyDistributedOptimizer:
    """Stands in for the class DistributedOptimizer. Any use but wrapping a Keras optimizer imports the real class."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return distribute_keras(args, kwargs) or self._load()(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if not importlib.util.find_spec("torch"):
            raise AttributeError(name)
        return getattr(self._load(), name)

    def __instancecheck__(self, instance: object) -> bool:
        return "torch" in sys.modules and isinstance(instance, self._load())

    def __subclasscheck__(self, subclass: type) -> bool:
        return "torch" in sys.modules and issubclass(subclass, self._load())

    def __mro_entries__(self, _: object) -> tuple[type]:
        return (self._load(),)

    @staticmethod
    def _load() -> Any:
        return importlib.import_module("pycoll.optim.distributed").DistributedOptimizer
