"""Splits a timeline into one file per rank, each shaped like a GPU trace.

The trace analyzers HTA (Holistic Trace Analysis) and TraceLens look only at kernels on streams, and recognize
communication by the name "nccl...Kernel".
"""

from collections import defaultdict
from pathlib import Path
from typing import Any

from ...runtime.monitor.timeline import Slice, write


def split(trace: dict[str, Any], folder: Path) -> list[Path]:
    """Writes one trace per rank into the folder, and returns their paths. Raises OSError if that fails."""
    by_rank: dict[int, list[Slice]] = defaultdict(list)
    for number, event in enumerate(trace["traceEvents"]):
        # HTA would keep only the kernels that were launched within a ProfilerStep, so those are dropped.
        if event.get("cat") != "flow" and not event["name"].startswith("ProfilerStep"):
            by_rank[event["pid"]].append(_as_kernel(event, number))
    files = []
    for rank, events in by_rank.items():
        files.append(folder / f"rank{rank}.json.gz")
        header = {"schemaVersion": 1, "distributedInfo": trace["distributedInfo"] | {"rank": rank}}
        write(header | {"traceEvents": events}, files[-1])
    return files


def _as_kernel(event: Slice, number: int) -> Slice:
    if event.get("cat") not in ("compute", "communication"):
        return event
    name = f"ncclKernel_pycoll_{event['name']}" if event["cat"] == "communication" else event["name"]
    args = event["args"] | {"stream": event["tid"], "correlation": number + 1, "External id": number + 1}
    return event | {"cat": "kernel", "name": name, "args": args}
