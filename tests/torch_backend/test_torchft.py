"""torchft's own tests of process groups, over pycoll's."""

import os
import re
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

# The Makefile puts torchft here. Its compiled module is for another Python, and only its Manager needs it.
FOLDER = Path(sys.prefix) / "torchft"
if not FOLDER.exists():
    pytest.skip("no torchft", allow_module_level=True)
sys.path.append(str(FOLDER))
sys.modules["torchft._torchft"] = sys.modules["torchft.otel"] = MagicMock()
os.environ.setdefault("OMP_NUM_THREADS", "1")
from torchft import process_group_test as theirs  # noqa: E402

from pycoll.torchft import ProcessGroupPycoll  # noqa: E402


class OverPycoll(theirs.MultiPgBaseTest):
    """Three ranks that are threads; each has a group, and a later one without the rank that failed."""

    WORLD_SIZE = 3

    @classmethod
    def _create_pg(cls, backend: str) -> ProcessGroupPycoll:
        return ProcessGroupPycoll(timedelta(seconds=20))

    def assertRaisesRegex(self, kind: Any, words: Any, *others: Any, **named: Any) -> Any:
        """What they expect is worded as Gloo and NCCL do."""
        return super().assertRaisesRegex(kind, re.compile(f"{words}|rank 2 on host .* left"), *others, **named)

    def test_collectives(self) -> None:
        for collective in theirs._ALL_COLLECTIVES:
            with self.subTest(collective):
                self._run_parallel(collective)

    def test_resiliency(self) -> None:
        for collective in theirs._ALL_COLLECTIVES:
            with self.subTest(collective):
                self._run_with_resiliency(collective)


def test_alone() -> None:
    """Every call that torchft knows, and DistributedDataParallel."""
    torch = pytest.importorskip("torch")
    store = torch.distributed.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    group = ProcessGroupPycoll()
    for start in range(2):
        group.configure(f"localhost:{store.port}/{start}", "0", 0, 1)
        works = theirs._test_pg(group, torch.tensor([2.0]))
        assert len(works) == 10 and group.errored() is None
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 4), process_group=group)
    model(torch.rand(2, 3)).sum().backward()
    group.shutdown()
