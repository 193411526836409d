"""Every optimizer with every codec, precision and loop, on two ranks: it learns, or is refused in a sentence."""

import itertools
import json

import pytest
from support.effort import QUICK
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # optimizers import it, and forked ranks would each do so again
import torch.distributed as dist  # noqa: E402
from support.training_table import CODECS, OPTIMIZERS, PRECISIONS, cells  # noqa: E402

import pycoll  # noqa: E402

REFUSED = {
    ("Sharded", "PowerSGD"): "any but PowerSGD and SharedScale",
    ("Sharded", "SharedScale"): "any but PowerSGD and SharedScale",
    ("LocalSGD", "PowerSGD"): "wanted one of pycoll.codec except PowerSGD",
    ("DiLoCo", "PowerSGD"): "wanted one of pycoll.codec except PowerSGD",
    ("Gossip", "PowerSGD"): "codec is PowerSGD",
    ("Gossip", "SharedScale"): "codec is SharedScale",
    ("PS", "PowerSGD"): "its factors are made by all ranks",
    ("PS", "SharedScale"): "its scales are made by all ranks",
}
REFUSED |= {(kind, "lowrank"): words for (kind, codec), words in REFUSED.items() if codec == "PowerSGD"}
LEFT = 0.8  # at most this share of the loss on held-out data is left


def precisions(kind, codec):
    """A quick run takes turns, and still has each pair of optimizer, codec and precision."""
    turn = list(OPTIMIZERS).index(kind) + list(CODECS).index(codec)
    return [PRECISIONS[turn % len(PRECISIONS)]] if QUICK and codec != "dense" else PRECISIONS


@pytest.fixture(scope="module", params=OPTIMIZERS)
def row(request, tmp_path_factory):
    """An optimizer's name, and each rank's results. Ranks start once for all its cells."""
    kind, folder = request.param, tmp_path_factory.mktemp("table")

    def body(comm):
        torch.set_num_threads(1)
        if kind == "hook":
            store = dist.FileStore(str(folder / "store"), 2)
            dist.init_process_group("pycoll", store=store, rank=comm.rank, world_size=2)
        results = {}
        for codec, precision in [(name, each) for name in CODECS for each in precisions(kind, name)]:
            try:
                results[f"{codec} {precision}"] = cells(comm, kind, codec, precision)
            except pycoll.InvalidArgument as error:
                results[f"{codec} {precision}"] = {"refused": str(error)}
        (folder / f"{comm.rank}.json").write_text(json.dumps(results))
        if kind == "hook":
            dist.destroy_process_group()

    run_group(2, body, timeout=600, op_timeout=60)
    return kind, [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
def test_it_learns_and_resumes_or_is_refused(row, codec):
    kind, ranks = row
    for results, precision in itertools.product(ranks, precisions(kind, codec)):
        cell = results[f"{codec} {precision}"]
        if (kind, codec) in REFUSED:
            assert REFUSED[kind, codec] in cell.get("refused", "") and "\n" not in cell["refused"], (precision, cell)
            continue
        assert "refused" not in cell, (precision, cell)
        assert all(cell[loop] < LEFT for loop in ("accumulation", "clipping", "resume")), (precision, cell)
        assert not cell["differ"], (precision, cell)
        if codec not in ("dense", "Identity") and precision == "float32":
            assert cell["clipping"] != results["dense float32"]["clipping"], "nothing was compressed"
