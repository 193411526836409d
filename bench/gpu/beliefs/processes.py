"""What processes share: memory, also of one that has died, and a GPU, with and without MPS."""

import contextlib
import ctypes
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection

from cuda_stand_in.runtime import CudaError, call, get

from .child import UNFIT, Child
from .gpu import Gpu, allocate, launch, need_two_gpus, new_stream, read, says_mps, spare_mps, within
from .table import Found, NotChecked, answer_of, answers, experiment, want

OWNERS, OURS = 0x1111, 0x2222  # what each process writes
SHARED_WORDS = 1 << 13  # The last one is used: the first page may pass where the rest does not.
LAST_WORD = 8 * (SHARED_WORDS - 1)
LAZY_PEER_ACCESS = 1  # cudaIpcMemLazyEnablePeerAccess
# A word goes there and back in microseconds, and a time slice lasts a millisecond or more.
SLICE_NANOSECONDS = 500_000


class Handle(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_ubyte * 64),)


class Refused(NotChecked):
    """Another process's memory could not be opened."""


@contextlib.contextmanager
def memory_of_peer(gpu: Gpu, device: int = 0) -> Iterator[tuple[Child, int]]:
    """A process on that device, and a word of its memory, opened on device 0. It answers "read" and "spin"."""

    def own(pipe: Connection) -> None:
        if device:
            need_two_gpus()
        call("cudaSetDevice", device)
        memory, handle = allocate(SHARED_WORDS, OWNERS), Handle()
        if (answer := answer_of("cudaIpcGetMemHandle", ctypes.byref(handle), memory)) != "cudaSuccess":
            raise Refused(f"cudaIpcGetMemHandle: {answer}")
        pipe.send(bytes(handle))
        while pipe.recv() == "read":
            pipe.send(read(memory + LAST_WORD)[0])
        with gpu.holding(new_stream()):
            pipe.send("spinning")
            pipe.recv()

    with gpu.fork(own) as peer:
        call("cudaSetDevice", 0)
        handle = Handle.from_buffer_copy(peer.receive())
        try:
            memory = get("cudaIpcOpenMemHandle", ctypes.c_void_p, handle, LAZY_PEER_ACCESS)
        except CudaError as error:
            raise error if error.name in UNFIT else Refused(str(error)) from None
        yield peer, memory + LAST_WORD


def read_by_kernel(gpu: Gpu, memory: int) -> int:
    seen, stream = gpu.word(), new_stream()
    launch("copy", stream, seen, memory)
    call("cudaStreamSynchronize", stream)
    return seen.value


def what_goes_wrong(gpu: Gpu, memory: int, owner: Child | None) -> str:
    """Kernels read the word and write another, which the owner reads, or without one they do. Empty if all is right."""
    if (seen := read_by_kernel(gpu, memory)) != OWNERS:
        return f"a kernel read {seen:#x}, not {OWNERS:#x}"
    launch("copy", new_stream(), memory, gpu.word(OURS))
    call("cudaDeviceSynchronize")
    if owner:
        owner.send("read")
    seen = owner.receive() if owner else read_by_kernel(gpu, memory)
    return "" if seen == OURS else f"a kernel wrote {OURS:#x}, and {seen:#x} was read back"


@experiment()
def ipc(gpu: Gpu) -> Found:
    """Another process on the GPU opens memory of cudaMalloc, and its kernels read and write it."""
    try:
        with memory_of_peer(gpu) as (owner, memory):
            wrong = what_goes_wrong(gpu, memory, owner)
    except Refused as refused:
        return Found(f"no, {refused}", "STAND_IN_NO_IPC=1")
    want(not wrong, wrong)
    return Found("yes", "STAND_IN_NO_IPC=0")


@experiment()
def ipc_refusals(gpu: Gpu) -> None:
    """Memory of a pool has no IPC handle, and a process cannot open its own handle."""
    stream, handle, out = new_stream(), Handle(), ctypes.byref(ctypes.c_void_p())
    pooled = get("cudaMallocAsync", ctypes.c_void_p, 8, stream)
    call("cudaStreamSynchronize", stream)
    if (answer := answer_of("cudaIpcGetMemHandle", ctypes.byref(handle), allocate())) != "cudaSuccess":
        raise Refused(f"cudaIpcGetMemHandle: {answer}")
    with answers() as expect:
        opened = answer_of("cudaIpcOpenMemHandle", out, handle, LAZY_PEER_ACCESS)
        expect("to open the own handle", opened, "cudaErrorDeviceUninitialized")
        expect(
            "memory of a pool", answer_of("cudaIpcGetMemHandle", ctypes.byref(handle), pooled), "cudaErrorInvalidValue"
        )


@experiment()
def peer_access(gpu: Gpu) -> Found:
    """Kernels on GPU 0 read and write the memory of a process on GPU 1."""
    try:
        with memory_of_peer(gpu, device=1) as (owner, memory):
            wrong = what_goes_wrong(gpu, memory, owner)
    except Refused as refused:
        if get("cudaDeviceCanAccessPeer", ctypes.c_int, 0, 1):
            raise
        return Found(f"no, {refused}", "STAND_IN_NO_PEER=1")
    if wrong:
        return Found(f"no, though access is granted: {wrong}", "STAND_IN_BROKEN_PEER=1")
    return Found("yes", "STAND_IN_NO_PEER=0")


def survive(gpu: Gpu, device: int, before_kill: Callable[[], None] = lambda: None) -> None:
    """The owner of an opened word is killed while its kernel runs, as a rank is that waits for another."""
    with memory_of_peer(gpu, device) as (owner, memory):
        if read_by_kernel(gpu, memory) != OWNERS:
            raise NotChecked("the memory could not be read while its owner lived")
        before_kill()
        owner.send("spin")
        owner.receive()
        owner.kill()
        wrong = what_goes_wrong(gpu, memory, None)
        want(not wrong, wrong)
        call("cudaIpcCloseMemHandle", memory - LAST_WORD)


@experiment()
def dead_peer(gpu: Gpu) -> None:
    """The opened memory of a process that was killed stays readable and writable."""
    survive(gpu, 0, spare_mps)


@experiment()
def dead_peer_on_another_gpu(gpu: Gpu) -> None:
    """The opened memory of a process on another GPU that was killed stays readable and writable."""
    survive(gpu, 1, spare_mps)


def run_together(gpu: Gpu) -> bool:
    """Whether a word ever goes to another process's kernel and back in less than a time slice. Refutes if
    cudaDevAttrMpsEnabled says otherwise."""
    ping, pong, shortest, stop = (gpu.word() for _ in range(4))
    spin = int(gpu.waits.spin * 1e9)

    def ready_stream() -> int:
        stream = new_stream()
        gpu.mark(stream)
        call("cudaStreamSynchronize", stream)
        return stream

    def repeat(pipe: Connection) -> None:
        stream = ready_stream()
        pipe.send("ready")
        pipe.recv()
        launch("ping_pong", stream, pong, gpu.word(), ping, stop, 0, spin)
        call("cudaStreamSynchronize", stream)

    with gpu.fork(repeat) as peer:
        stream, mps = ready_stream(), says_mps()
        peer.send(peer.receive())
        launch("ping_pong", stream, ping, shortest, pong, stop, 1, spin)
        answer_of("cudaStreamQuery", stream)
        answered = within(gpu.waits.spin / 2, shortest)
        together = answered and (gpu.soon if mps else gpu.at_a_glance)(lambda: shortest.value < SLICE_NANOSECONDS)
        microseconds = shortest.value / 1e3
        stop.set()
        call("cudaStreamSynchronize", stream)
        peer.receive()
    want(answered, "a kernel that waits kept the other process's from running at all")
    want(together == mps, f"the attribute is {int(mps)}, and the shortest round trip took {microseconds:.0f} µs")
    return together


@experiment()
def time_slices(gpu: Gpu) -> Found:
    """Kernels of two processes take turns on this GPU, as they do unless cudaDevAttrMpsEnabled is set."""
    if run_together(gpu):
        return Found("no, the machine has MPS", "STAND_IN_TURNS=")
    return Found("yes", "STAND_IN_TURNS=FOLDER")


@experiment(by_mps=True)
def mps(gpu: Gpu) -> None:
    """Under MPS kernels of two processes run at the same time, and cudaDevAttrMpsEnabled is set."""
    want(run_together(gpu), "they took turns, and the attribute is 0")


@experiment(by_mps=True)
def dead_peer_under_mps(gpu: Gpu) -> None:
    """Under MPS a process outlives one that is killed while its kernel runs, and still reads and writes its memory."""
    survive(gpu, 0)
