"""The search of the heap for modules and optimizers."""

import threading
import time

import pytest

from pycoll import loopback

torch = pytest.importorskip("torch")
from pycoll.runtime.torch_internals import heap  # noqa: E402


class FrozenHeap:
    """A mock of the module gc, since a search of pytest's frozen heap takes seconds."""

    def __init__(self, *objects):
        self.objects, self.frozen = objects, len(objects)

    def get_objects(self, _):
        visible = self.objects[self.frozen :]
        time.sleep(0.03 if threading.current_thread().name == "rank 1" else 0.02)  # Rank 0 unfreezes meanwhile.
        return visible

    def get_freeze_count(self):
        return self.frozen

    def freeze(self):
        self.frozen = len(self.objects)

    def unfreeze(self):
        self.frozen = 0


def test_all_threads_find_a_frozen_module(monkeypatch):
    def search(comm):
        comm.barrier()
        return heap.instances_of(torch.nn.Module, [layer.weight])

    layer = torch.nn.Linear(2, 2)
    monkeypatch.setattr(heap, "gc", FrozenHeap(layer, layer.weight))
    assert loopback.run(2, search, timeout=60) == [[layer], [layer]]
