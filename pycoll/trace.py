"""Job monitoring: marking steps, recording custom values, and exporting metrics. See docs/reference/tracing.md.

Events, metrics, timelines and flight records themselves come from a :class:`pycoll.Communicator`.
"""

from typing import TYPE_CHECKING

from .base import lazy
from .runtime.monitor.journal import record, step

if TYPE_CHECKING or lazy.is_eager():
    from .runtime.monitor.exporters import OpenTelemetry, Prometheus, TensorBoard
else:

    def __getattr__(name: str) -> type:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from .runtime.monitor import exporters

        return getattr(exporters, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


__all__ = ["OpenTelemetry", "Prometheus", "TensorBoard", "record", "step"]
