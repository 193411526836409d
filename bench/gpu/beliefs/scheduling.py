"""Which kernels of one process run together, and when a launch blocks."""

import contextlib
import ctypes
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from cuda_stand_in.runtime import call, get

from .gpu import CAME, GAVE_UP, THREADS, Gpu, allocate, attribute, in_thread, launch, new_event, new_stream, read
from .kernels import kernel
from .table import EAGER, LAZY, MANY_QUEUES, ONE_QUEUE, USUAL, Found, answer_of, experiment, want

MULTIPROCESSORS = 16  # cudaDevAttrMultiProcessorCount
MOST_LAUNCHES = 10_000


@experiment()
def concurrent_kernels(gpu: Gpu) -> None:
    """Kernels of two streams run at the same time."""
    busy, other = new_stream(), new_stream()
    with gpu.holding(busy):
        want(gpu.soon(gpu.mark(other)), "the second stream's kernel waited for the first's")


@contextlib.contextmanager
def behind_a_waiting_launch(gpu: Gpu) -> Iterator[object]:
    """The mark of an idle stream, launched after a kernel that cannot begin yet."""
    busy, other = new_stream(), new_stream()
    with gpu.holding(busy):
        gpu.mark(busy)
        yield gpu.mark(other)


@experiment(USUAL | ONE_QUEUE)
def one_queue(gpu: Gpu) -> None:
    """With CUDA_DEVICE_MAX_CONNECTIONS=1 kernels begin in the order of their launches, whatever their streams."""
    with behind_a_waiting_launch(gpu) as last:
        want(not gpu.at_a_glance(last), "a kernel overtook one that was launched before it")
    want(gpu.soon(last), "the last kernel did not run")


@experiment(EAGER)
def queues_here(gpu: Gpu) -> Found:
    """In this environment two streams share a hardware queue."""
    with behind_a_waiting_launch(gpu) as last:
        shared = not gpu.soon(last)
    return Found("yes" if shared else "no", f"STAND_IN_ONE_QUEUE={int(shared)}")


@experiment()
def resident_blocks(gpu: Gpu) -> None:
    """The blocks of a grid can wait for each other: one on each multiprocessor, and as many as the occupancy says."""
    stream, multiprocessors = new_stream(), attribute(MULTIPROCESSORS)
    each = get("cudaOccupancyMaxActiveBlocksPerMultiprocessor", ctypes.c_int, kernel("wait"), THREADS, 0)
    for blocks in (multiprocessors, multiprocessors * each):
        begun, ended = allocate(blocks), allocate(blocks)
        launch("wait", stream, begun, ended, begun, blocks, int(gpu.waits.patience * 1e9), blocks=blocks)
        late = blocks - read(ended, blocks).count(CAME)
        want(not late, f"{late} of {blocks} blocks on {multiprocessors} multiprocessors waited in vain")


@experiment()
def kernel_clock(gpu: Gpu) -> None:
    """A kernel's clock counts nanoseconds, so a kernel that waits in vain ends when its time is over."""
    stream, ended, seconds = new_stream(), gpu.word(), 0.05
    gpu.mark(stream)
    call("cudaStreamSynchronize", stream)
    begin = time.monotonic()
    launch("wait", stream, gpu.word(), ended, gpu.word(), 1, int(seconds * 1e9))
    call("cudaStreamSynchronize", stream)
    taken = time.monotonic() - begin
    fits = ended.value == GAVE_UP and 0.9 * seconds < taken < seconds + gpu.waits.patience
    want(fits, f"a wait of {seconds} s took {taken:.3f} s")


@contextlib.contextmanager
def first_launch_beside_a_kernel(gpu: Gpu) -> Iterator[object]:
    """The mark that the copy kernel sets when it is first launched."""
    busy, other, reached = new_stream(), new_stream(), gpu.word()

    def first_launch() -> None:
        launch("copy", other, reached, gpu.one)
        call("cudaStreamSynchronize", other)

    with gpu.holding(busy):
        launched = in_thread(first_launch)
        yield reached
    launched.result()


@experiment(USUAL | LAZY)
def lazy_loading(gpu: Gpu) -> None:
    """With lazy loading a kernel's first launch waits for the kernels that run."""
    with first_launch_beside_a_kernel(gpu) as reached:
        want(not gpu.at_a_glance(reached), "it ran beside another kernel")


@experiment(USUAL | LAZY)
def preloading(gpu: Gpu) -> None:
    """cudaFuncGetAttributes loads a kernel, so that its first launch waits for no other."""
    call("cudaFuncGetAttributes", ctypes.create_string_buffer(1024), kernel("copy"))
    with first_launch_beside_a_kernel(gpu) as reached:
        want(gpu.soon(reached), "its first launch waited for a running kernel")


@experiment(MANY_QUEUES)
def loading_here(gpu: Gpu) -> Found:
    """In this environment a kernel's first launch waits for the kernels that run."""
    with first_launch_beside_a_kernel(gpu) as reached:
        lazy = not gpu.soon(reached)
    return Found("yes" if lazy else "no", f"STAND_IN_LAZY={int(lazy)}")


def lacks_a_processor(thread: threading.Thread, seconds: float) -> bool:
    """Whether a thread wanted to run for these seconds and hardly did. One that a driver blocks sleeps or spins."""
    clock = time.pthread_getcpuclockid(thread.ident)
    before = time.clock_gettime(clock)
    time.sleep(seconds)
    state = Path(f"/proc/self/task/{thread.native_id}/stat").read_text().rpartition(")")[2].split()[0]
    return state != "S" and time.clock_gettime(clock) - before < seconds / 4


@contextlib.contextmanager
def full_queue(gpu: Gpu) -> Iterator[int]:
    """Meanwhile a thread is blocked in a launch behind a running kernel. Gives the launches that returned before."""
    stream, target, launched, over = new_stream(), gpu.word(), [0], threading.Event()

    def fill() -> None:
        while launched[0] < MOST_LAUNCHES and not over.is_set():
            launch("copy", stream, target, gpu.one)
            launched[0] += 1
        over.wait()  # its clock is still read

    with gpu.holding(stream):
        filled, before = in_thread(fill), -1
        [thread] = set(threading.enumerate()) - {threading.current_thread()}
        while not filled.done() and (lacks_a_processor(thread, 0.1) or before != launched[0]):
            before = launched[0]
        if filled.done():
            filled.result()
        want(before < MOST_LAUNCHES, f"{MOST_LAUNCHES} launches behind a running kernel did not block")
        yield before
        over.set()


@experiment()
def launch_queue(gpu: Gpu) -> Found:
    """A stream takes a bounded number of launches, and the next one blocks."""
    with full_queue(gpu) as launches:
        return Found(f"{launches} behind a running kernel", f"STAND_IN_LAUNCHES={launches + 1}")


@experiment(USUAL | {"STAND_IN_LAUNCHES": "16"})
def blocked_threads(gpu: Gpu) -> None:
    """A launch that blocks on a full queue also blocks another thread's cudaEventQuery."""
    event = new_event()
    call("cudaEventRecord", event, new_stream())
    with full_queue(gpu):
        asked = in_thread(lambda: answer_of("cudaEventQuery", event))
        want(not gpu.at_a_glance(asked.done), "the query returned")
