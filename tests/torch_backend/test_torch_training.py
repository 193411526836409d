"""DDP, FSDP2, ZeRO, tensor and pipeline parallelism, checkpoints: the same numbers over pycoll as over Gloo."""

import pytest
from support.starts import END, Start

pytest.importorskip("torch")


@pytest.mark.slow
def test_training():
    Start("torchrun", 2, "torch_training", INIT_METHOD="env://").check(END)
