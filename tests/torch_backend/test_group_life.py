"""How long a group lives, who may use it meanwhile, and what destroying it waits for. Gloo is the reference."""

import gc
import os
import signal
import sys
import threading
import time
import weakref
from datetime import timedelta
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.launch import run_command, run_forked  # noqa: E402
from support.waiting import until  # noqa: E402

import pycoll.torch  # noqa: E402
from pycoll.comm import closing, lifetime  # noqa: E402
from pycoll.comm.internal import has_pending  # noqa: E402
from pycoll.runtime.torch_internals import held_by_cpp  # noqa: E402

ours = pytest.mark.parametrize("backend", ["pycoll", "switch"])
every = pytest.mark.parametrize("backend", ["pycoll", "switch", "gloo"])

counted = pytest.mark.skipif(not held_by_cpp.can_count(), reason="pycoll reads no reference counts of this torch")


@pytest.fixture
def run(backend, tmp_path):
    """Runs body(comm) on two ranks that have a default group, which only torch holds. comm is independent of it."""

    def run(body, store=lambda inner: inner):
        def rank(comm):
            os.environ.update(GLOO_SOCKET_IFNAME="lo", PYCOLL_REPLACE_GLOO=str(int(backend == "switch")))
            torch.set_num_threads(1)
            pycoll.torch.register()
            kept = store(dist.FileStore(str(tmp_path / "store"), -1))
            dist.init_process_group(backend.replace("switch", "gloo"), store=kept, rank=comm.rank, world_size=2)
            body(comm)
            comm.barrier()

        ranks = run_forked(2, rank)
        assert [one.code for one in ranks] == [0, 0], "\n".join(one.output for one in ranks)
        assert not any("Exception ignored" in one.output for one in ranks), "\n".join(one.output for one in ranks)

    return run


def summed(group):
    group.allreduce([x := torch.ones(1)]).wait()
    return x.item()


@every
@counted
def test_what_holds_a_destroyed_group_can_use_it(run):
    def body(comm):
        group, boxed = dist.new_group(), dist.new_group().boxed()
        work = dist.all_reduce(x := torch.ones(1), async_op=True).boxed()
        dist.destroy_process_group()
        assert dist.Work.unbox(work).wait() and dist.Work.unbox(work).is_completed() and x == 2
        assert summed(group) == summed(dist.ProcessGroup.unbox(boxed)) == 2

    run(body)


@ours
@pytest.mark.parametrize("version", ["2.99.0+cpu", "2.13.0a0+git1"])
def test_an_untested_torch_keeps_boxed_objects_and_frees_the_others_without_reading_memory(run, version):
    def body(comm):
        torch.__version__, held_by_cpp._cpp_refcount = type(torch.__version__)(version), None
        held_by_cpp.can_count.cache_clear()
        group, boxed, dropped = dist.new_group(), dist.new_group().boxed(), weakref.ref(dist.new_group())
        work = dist.all_reduce(x := torch.ones(1), async_op=True)
        work, original = work.boxed(), weakref.ref(work)
        dist.destroy_process_group()
        assert dist.Work.unbox(work).wait(timedelta(seconds=60)) and x == 2
        assert summed(group) == summed(dist.ProcessGroup.unbox(boxed)) == 2
        del work
        assert dropped() is None and original() is None

    run(body)


@every
def test_a_message_outlives_its_group(run):
    def body(comm):
        x = torch.full((1 << 18,), float(comm.rank))
        work = dist.irecv(x, 1) if comm.rank == 0 else None
        group = dist.group.WORLD if comm.rank else None
        dist.destroy_process_group()
        comm.barrier()
        (work or group.send([x], 0, 0)).wait()
        assert (x == 1).all()
        comm.barrier()

    run(body)


@every
def test_destroying_waits_for_a_collective_only_with_the_last_reference(run):
    def body(comm):
        group = dist.new_group()
        x, y = torch.ones(1), torch.ones(1)
        if comm.rank == 0:
            dist.all_reduce(x, group=group, async_op=True)
            dist.destroy_process_group(group)
        comm.barrier()
        if comm.rank == 0:
            dist.all_reduce(y, async_op=True)
            dist.destroy_process_group()
            assert y == 2
        else:
            dist.all_reduce(x, group=group)
            time.sleep(0.4)
            dist.all_reduce(y)
        until(lambda: x == 2)

    run(body)


@ours
@counted
def test_open_messages_hold_up_nobody_and_dropped_groups_free_everything(run):
    def resources():
        maps = Path("/proc/self/maps").read_text().splitlines()
        return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd")), sum(" rw-s " in m for m in maps)

    def body(comm):
        gc.disable()
        idle = weakref.ref(dist.new_group().communicator)
        comm.barrier(wait=False).wait()  # It starts the engine's thread, which a late peer would start later.
        before = resources()
        group, boxed = dist.new_group(), dist.new_group().boxed()
        dist.isend(torch.ones(8 << 20), 1 - comm.rank, group)
        dist.irecv(torch.ones(1), 1 - comm.rank, group, tag=1)
        dist.destroy_process_group()
        assert idle() is None
        if comm.rank == 0:
            del group
        comm.barrier()  # Rank 1 still has the group, so rank 0's messages are open.
        group = boxed = None  # noqa: F841
        until(lambda: list(lifetime.live) == [comm] and not closing.closing)
        until(lambda: all(now <= then for now, then in zip(resources(), before, strict=True)))

    run(body)


@pytest.mark.parametrize("backend", ["switch"])
def test_the_exit_gives_up_a_receive_although_its_source_stays(run):
    def body(comm):
        if comm.rank == 0:
            work = dist.irecv(torch.ones(1), 1)
            lifetime.live.discard(comm)
            lifetime._LAST_SECONDS = 1e4
            lifetime.close_all(None)
            assert "closed its communicator" in str(work.exception())

    run(body)


@pytest.mark.parametrize("backend", ["pycoll"])
def test_a_send_completes_after_its_group_is_dropped(run):
    def body(comm):
        x = torch.full((8 << 20,), float(comm.rank))
        if comm.rank == 1:
            dist.isend(x, 0)
            dist.destroy_process_group()
        comm.barrier()
        if comm.rank == 0:
            dist.recv(x, 1)
        assert (x == 1).all()

    run(body)


@ours
@pytest.mark.parametrize("call", ["plain", "waited", "sparse", "several"])
def test_a_signal_handler_uses_and_destroys_the_group(run, call):
    def body(comm):
        x, counts = torch.ones(2), []

        def leave(*_):
            if comm.rank == 0:
                comm.barrier()
            if call != "plain":
                counts.append(dist.all_reduce(torch.ones(1), async_op=True).get_future().wait()[0].item())
            dist.destroy_process_group()
            assert call != "plain" or (x == 2).all()

        def interrupt(own):
            main, waits = threading.main_thread().ident, ("all_reduce", "wait", "_end", "_run_with_options")
            until(lambda: has_pending(own) and sys._current_frames()[main].f_code.co_name in waits)
            signal.pthread_kill(main, signal.SIGTERM)

        signal.signal(signal.SIGTERM, leave)
        if comm.rank == 0:
            threading.Thread(target=interrupt, args=[dist.group.WORLD.communicator]).start()
        else:
            comm.barrier()
            time.sleep(0.4 * (call == "plain"))
        if call == "several":
            dist.all_gather_coalesced([[torch.ones(2), torch.ones(3)], [x, torch.ones(3)]], [x + 1, torch.ones(3)])
        elif call == "waited":
            dist.all_reduce(x, async_op=True).wait()
        else:
            dist.all_reduce(x := x.to_sparse() if call == "sparse" else x)
        if comm.rank == 1:
            leave()
        assert (x.to_dense() == 2).all() and counts == [2] * (call != "plain") and not dist.is_initialized()

    run(body)


EXITING = """
import atexit, multiprocessing, os, sys, weakref

def add(name, group):
    import torch
    group[0].allreduce([x := torch.ones(1)]).wait()
    os.write(1, f"{name}={x.item():g} ".encode())

def main(rank):
    global work
    held = []
    atexit.register(add, "early", held)
    weakref.finalize(main, add, "finalizer", held)
    import torch, torch.distributed as dist
    dist.init_process_group("pycoll", "file://" + sys.argv[1], rank=rank, world_size=2)
    held.append(dist.group.WORLD)
    atexit.register(add, "late", held)
    work = dist.irecv(torch.ones(1), 1 - rank)
    if rank:
        dist.destroy_process_group()
    else:
        sys.modules["pycoll.comm.lifetime"]._LAST_SECONDS = 0.1

if __name__ == "__main__":
    multiprocessing.get_context("spawn").Process(target=main, args=[1]).start()
    main(0)
"""


@pytest.mark.extended
def test_all_exit_handlers_can_use_a_group(tmp_path):
    """In a main process and in a spawned one, and whether the group was destroyed or not."""
    (program := tmp_path / "exiting.py").write_text(EXITING)
    done = run_command([sys.executable, program, tmp_path / "store"], 120)
    assert sorted(done.stdout.split()) == sorted(["early=2", "finalizer=2", "late=2"] * 2), done.stderr
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr


class OwnStore(dist.Store):
    """It has only what Gloo calls."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner
        for key in ("greeting/1", "reply/1"):  # An earlier job has left these.
            inner.compare_set(f"default_pg/0//{key}", "", "old")

    def set(self, key, value):
        self.inner.set(key, value)

    def get(self, key):
        return self.inner.get(key)

    def wait(self, keys, timeout=None):
        self.inner.wait(keys)


@every
def test_a_minimal_store_is_needed_only_to_make_groups(run):
    stores = []

    def body(comm):
        group = dist.new_group([0, 1])
        comm.barrier()
        stores[0].inner = None
        group.monitored_barrier(60.0)
        if not hasattr(group, "set_timeout"):  # Gloo's groups of older releases lack the rest.
            return
        group.set_timeout(60.0)
        assert group._get_backend(torch.device("cpu")).options._timeout == timedelta(seconds=60)
        assert dist.all_reduce(x := torch.ones(1), group=group, async_op=True).wait(60.0) and x == 2

    run(body, lambda inner: stores.append(OwnStore(inner)) or stores[0])


FREED_AT_EXIT = """
import threading, time
import torch.distributed as dist
from pycoll.runtime.torch_internals.held_by_cpp import keep

has_begun = threading.Event()

class Group(dist.ProcessGroup):
    def __del__(self):
        has_begun.set()
        time.sleep(0.5)
        print("freed", flush=True)

group = Group(0, 1)
boxed = group.boxed()
keep(group)
del group, boxed
assert has_begun.wait(30)
"""


@counted
def test_the_exit_waits_for_a_group_that_is_being_freed():
    done = run_command([sys.executable, "-c", FREED_AT_EXIT])
    assert (done.returncode, done.stdout) == (0, "freed\n"), done
