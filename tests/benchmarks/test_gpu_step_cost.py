"""What a step asks of a GPU's host at the shapes of real models. These are counts, so they do not vary."""

import pytest

pytest.importorskip("torch")

from compressors.gpu_counts import LOW_RANK_KERNELS
from compressors.gpu_step_cost import TARGETS, count
from support.launch import run_group


@pytest.mark.parametrize("case", TARGETS, ids=lambda case: "-".join(map(str, case)))
def test_counts_stay_within_their_limits(case):
    def body(_):  # It makes a process group, which a test's own process is not to have.
        row = count(case)
        assert row["waits"] == 0 and row["core kernels"] > 0
        assert all(row[name] <= most for name, most in TARGETS[case].items()), row

    run_group(1, body)


def test_it_counts_the_kernels_that_the_mock_finds():
    assert sum(LOW_RANK_KERNELS.values()) == 19  # workers/device_low_rank.py has the same number.
