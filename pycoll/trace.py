"""Job monitoring: marking steps, recording custom values, and exporting metrics. See docs/tracing.md.

Events, metrics, timelines and flight records themselves come from a :class:`pycoll.Communicator`.
"""

from typing import TYPE_CHECKING

from .. import lazy
from .journal import record, step

if TYPE_CHECKING or lazy.is_eager():
    from .exporters import OpenTelemetry, Prometheus, TensorBoard
else:
    __getattr__ = lazy.attributes(__name__, {"exporters": ("OpenTelemetry", "Prometheus", "TensorBoard")})


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


__all__ = ["OpenTelemetry", "Prometheus", "TensorBoard", "record", "step"]
