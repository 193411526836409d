"""The model and the data of test_saved_model.py. As a script, it evaluates saved models without pycoll."""

import json
import sys
from pathlib import Path

import torch
from torch import nn

WORKERS = 3


class Net(nn.Module):
    """marks: one for each worker, which only that worker's last steps raise. origin: no step changes it."""

    def __init__(self, is_sparse=False):
        super().__init__()
        self.table = nn.Embedding(300, 16, sparse=is_sparse)
        self.layers = nn.Sequential(
            nn.Linear(32, 72), nn.BatchNorm1d(72), nn.ReLU(), nn.Linear(72, 72), nn.Linear(72, 4)
        )
        self.marks, self.origin = nn.Parameter(torch.zeros(WORKERS)), nn.Parameter(torch.zeros(()))

    def forward(self, x):
        return self.layers(torch.cat([x[:, 1:], 20 * self.table(x[:, 0].long())], 1)) + 0 * (
            self.origin + self.marks.sum()
        )


def examples(count, seed, worker=None):
    """A row of the table, and features that are not normalized. Each worker has rows of its own."""
    numbers = torch.Generator().manual_seed(seed)
    y, rows = torch.randint(4, (count,), generator=numbers), torch.randint(100, (count, 1), generator=numbers)
    rows = WORKERS * rows + (torch.arange(count)[:, None] % WORKERS if worker is None else worker)
    centres = torch.randn(4, 16, generator=torch.Generator().manual_seed(0))
    return torch.cat([rows, 100 + 50 * (centres[y] + torch.randn(count, 16, generator=numbers))], 1), y


@torch.no_grad()
def accuracy(net):
    x, y = examples(600, 1)
    return float((net.eval()(x).argmax(1) == y).float().mean())


if __name__ == "__main__":
    sys.modules["pycoll"], found = None, {}
    for path in Path(sys.argv[1]).glob("*.pt"):
        net = Net()
        net.load_state_dict(torch.load(path))
        rows = net.table.weight.detach().view(-1, WORKERS, 16).abs().amax((0, 2))
        found[path.stem] = [accuracy(net), net.marks.tolist(), net.origin.item(), rows.tolist()]
    print(json.dumps(found))
