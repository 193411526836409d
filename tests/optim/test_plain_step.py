"""A reader can follow an uncompressed step of DistributedOptimizer through few files."""

import sys
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.launch import run_group  # noqa: E402

import pycoll  # noqa: E402

PACKAGE = Path(pycoll.__file__).parent


def files_run_by(work):
    names = set()
    sys.setprofile(lambda frame, *_: names.add(frame.f_code.co_filename))
    try:
        work()
    finally:
        sys.setprofile(None)
    return sorted(str(path.relative_to(PACKAGE)) for path in map(Path, names) if path.is_relative_to(PACKAGE))


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW])
def test_it_runs_code_of_at_most_twelve_files(kind):
    def body(comm):
        model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 1))
        optimizer = pycoll.DistributedOptimizer(kind(model.parameters(), 0.01), model.named_parameters(), comm)

        def step():
            optimizer.zero_grad()
            model(torch.ones(8)).sum().backward()
            optimizer.step()

        step()  # The first one also looks for wrappers of the model.
        files = files_run_by(step)
        assert "optim/averaging.py" in files and len(files) <= 12, files

    run_group(2, body)
