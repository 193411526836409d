"""Workers of a rank, and ranks that multiprocessing starts, under forkserver and spawn as under fork."""

import copy
import pickle
import sys
from pathlib import Path

import pytest
from support.commands import LAUNCHERS, run
from support.launch import run_command
from support.waiting import DEADLINE

import pycoll
from pycoll.runtime.control.sockets import free_port

METHODS = ["forkserver", pytest.param("spawn", marks=pytest.mark.slow), pytest.param("fork", marks=pytest.mark.slow)]

pytestmark = pytest.mark.cold


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def script(text):
    Path("script.py").write_text(f"import multiprocessing, os, sys\nimport numpy as np, pycoll\n{text}")
    return "script.py"


def python(*words):
    return run_command([sys.executable, *words], 2 * DEADLINE)


GUARDED = """
comm = pycoll.init()
def work(given):
    print("worker", comm.rank, comm.size, pycoll.init().rank, given.rank, given.node_size)
if __name__ == "__main__":
    if comm.rank == 1:
        worker = multiprocessing.get_context(sys.argv[1]).Process(target=work, args=(comm,))
        worker.start()
        worker.join()
        assert worker.exitcode == 0
    assert comm.allreduce(np.ones(1)) == 2
"""


@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.extended
def test_a_worker_knows_its_rank(method, launcher):
    done = run("-q", "-n", "2", "--launcher", launcher, script(GUARDED), method)
    assert (done.returncode, done.stdout) == (0, "worker 1 2 1 1 2\n"), done


UNGUARDED = """
comm = pycoll.init()
comm.barrier()
if comm.rank == 0:
    worker = multiprocessing.get_context("spawn").Process(target=print)
    worker.start()
    worker.join()
    assert worker.exitcode == 0
"""


@pytest.mark.slow
def test_a_script_without_a_guard_is_told_to_add_one():
    done = run("-q", "-n", "2", "--launcher", "env", script(UNGUARDED))
    assert done.returncode == 1 and "barrier: this process is a worker of rank 0" in done.stderr, done
    assert "if __name__ == '__main__':" in done.stderr


CHILDREN_AS_RANKS = """
comm = pycoll.init(timeout=60)
def work():
    assert comm.allreduce(np.ones(1)) == 2
if __name__ == "__main__":
    children = []
    for rank in "01":
        os.environ.update(RANK=rank, WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=sys.argv[1])
        children.append(multiprocessing.get_context("spawn").Process(target=work))
        children[-1].start()
    sys.exit(any([child.join() or child.exitcode for child in children]))
"""


@pytest.mark.slow
def test_a_child_that_was_given_its_own_rank_is_a_rank():
    done = python(script(CHILDREN_AS_RANKS), str(free_port()))
    assert done.returncode == 0, done


RAISING = """
def be_rank(rank, address):
    comm = pycoll.init(rank=rank, size=2, address=address, timeout=60)
    comm.barrier()
    if rank == 1:
        raise ValueError("the shard is empty")
    try:
        comm.barrier()
    except pycoll.Error as error:
        print(error)
if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    ranks = [context.Process(target=be_rank, args=(rank, sys.argv[2])) for rank in range(2)]
    [rank.start() for rank in ranks], [rank.join() for rank in ranks]
"""


@pytest.mark.parametrize("method", METHODS)
def test_peers_are_told_the_exception_of_a_child(method):
    done = python(script(RAISING), method, f"127.0.0.1:{free_port()}")
    assert "ValueError: the shard is empty" in done.stdout, done


LAUNCHED = """
from dataclasses import dataclass
offset = 0
@dataclass
class Sample:
    value: int
def prepare():
    global offset
    offset = 100
def work(first, then, results):
    first()
    results.put(then())
def train(comm, method):
    context = multiprocessing.get_context(method)
    results = context.Queue()
    context.Process(target=work, args=(prepare, lambda: Sample(offset + comm.rank), results)).start()
    result = results.get(timeout=60)
    assert isinstance(result, Sample)
    return result
if __name__ == "__main__":
    assert pycoll.launch(train, 2, sys.argv[1]) == [Sample(100), Sample(101)]
"""


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.extended
def test_workers_under_launch_get_the_scripts_classes(method):
    done = python(script(LAUNCHED), method)
    assert done.returncode == 0, done


@pytest.mark.parametrize("duplicate", [pickle.dumps, copy.copy])
def test_a_communicator_goes_nowhere_else(duplicate):
    with pytest.raises(TypeError, match="cannot pickle 'Communicator'"):
        duplicate(pycoll.init())


def test_a_process_without_epoll_is_told_why():
    """gevent's monkey patching removes it in this way."""
    text = "import selectors\ndel selectors.EpollSelector\npycoll.init(timeout=60)"
    done = run("-q", "-n", "2", "--launcher", "env", "--grace", "1", script(text))
    assert done.returncode == 1 and "Error: init: pycoll needs real threads and epoll, which gevent's" in done.stderr, (
        done
    )
