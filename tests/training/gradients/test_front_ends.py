"""Every front end in every loop ends near dense training. support/front_ends.py has both.

device/test_device_hosts.py has the row of the hook over NCCL, and keras_tests/loops.py that of Keras.
"""

import itertools

import pytest
from support.launch import run_group
from support.sum_order import regrouped

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
pytest.importorskip("torch.distributed.fsdp")
from support.front_ends import DTYPES, FRONT_ENDS, LOOPS, LOW_RANK, TOLERANCES, check_cell  # noqa: E402

HOSTS = {"2x1": "01", "2x2": "0011"}


def check(tmp_path, front_end, hosts, cells):
    def body(comm):
        comm = regrouped(comm, tmp_path / "group", nodes=HOSTS[hosts])
        for cell in cells:
            check_cell(comm, FRONT_ENDS[front_end], *cell)

    run_group(len(HOSTS[hosts]), body, 200, backend="gloo")


@pytest.mark.parametrize("hosts", ["2x1", pytest.param("2x2", marks=pytest.mark.extended)])
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_each_loop_with_one_codec(tmp_path, front_end, hosts):
    """Codecs and types take turns, and start elsewhere for each front end and layout."""
    first = list(FRONT_ENDS).index(front_end) + 3 * list(HOSTS).index(hosts)
    turns = itertools.islice(zip(itertools.cycle(TOLERANCES), itertools.cycle(DTYPES)), first, None)
    cells = [(loop, [codec], dtype) for loop, (codec, dtype) in zip(LOOPS, turns, strict=False)]
    check(tmp_path, front_end, hosts, cells)


@pytest.mark.parametrize(
    ("hosts", "dtype"),
    [
        ("2x1", "float32"),
        pytest.param("2x2", "bfloat16", marks=pytest.mark.extended),
        pytest.param("2x1", "bfloat16", marks=pytest.mark.slow),
        pytest.param("2x2", "float32", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("front_end", ["wrapper", "hook"])
def test_each_loop_with_low_rank(tmp_path, front_end, hosts, dtype):
    check(tmp_path, front_end, hosts, [(loop, [LOW_RANK], dtype) for loop in LOOPS])


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("hosts", HOSTS)
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_the_whole_table(tmp_path, front_end, hosts, loop):
    check(tmp_path, front_end, hosts, [(loop, TOLERANCES, dtype) for dtype in DTYPES])
