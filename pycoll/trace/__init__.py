"""Job monitoring: marking steps, recording custom values, and exporting metrics. See docs/tracing.md.

Events, metrics, timelines and flight records themselves come from a :class:`pycoll.Communicator`.
"""

from .exporters import OpenTelemetry, Prometheus, TensorBoard
from .journal import record, step

__all__ = ["OpenTelemetry", "Prometheus", "TensorBoard", "record", "step"]
