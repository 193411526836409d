"""When memory is read, written and freed, and at which address a kernel finds the host's."""

import ctypes
import mmap

from cuda_stand_in.runtime import call, get

from .gpu import BY_ADDRESS, PORTABLE_AND_MAPPED, Gpu, allocate, attribute, in_thread, launch, new_stream, read
from .table import Found, answers, experiment, want

COUNTS = (1, 1 << 15)  # of words: drivers take another way for copies of up to 64 KiB
CAN_USE_HOST_POINTER = 91  # cudaDevAttrCanUseHostPointerForRegisteredMem


@experiment()
def host_words(gpu: Gpu) -> None:
    """A running kernel and the host see each other's writes to registered memory, which the kernel finds at the address
    that cudaHostGetDevicePointer gives."""
    with gpu.holding(new_stream()):
        pass


@experiment()
def host_address(gpu: Gpu) -> Found:
    """Kernels find registered memory at the host's own address."""
    same = gpu.words_on_device == ctypes.addressof(gpu.words)
    want(same or not attribute(CAN_USE_HOST_POINTER), "the device says so, but cudaHostGetDevicePointer gave another")
    return Found("yes" if same else "no", f"STAND_IN_OTHER_ADDRESS={int(not same)}")


@experiment()
def pageable_source(gpu: Gpu) -> None:
    """cudaMemcpyAsync has read pageable memory when it returns, even if its stream is busy."""
    stream = new_stream()
    for count in COUNTS:
        memory, host = allocate(count), (ctypes.c_uint64 * count)(*[7] * count)

        def copy(memory: int = memory, host: ctypes.Array[ctypes.c_uint64] = host) -> None:
            call("cudaMemcpyAsync", memory, host, ctypes.sizeof(host), BY_ADDRESS, stream)
            ctypes.memset(host, 0, ctypes.sizeof(host))

        with gpu.holding(stream):
            copied = in_thread(copy)
            gpu.at_a_glance(copied.done)  # the call may also wait for the stream
        copied.result()
        want(set(read(memory, count)) == {7}, f"a copy of {8 * count} bytes took what was written after the call")


@experiment()
def pageable_target(gpu: Gpu) -> None:
    """cudaMemcpyAsync into pageable memory waits for its stream, and has written when it returns."""
    stream, memory, host = new_stream(), allocate(value=7), ctypes.c_uint64()

    def copy() -> int:
        call("cudaMemcpyAsync", ctypes.byref(host), memory, 8, BY_ADDRESS, stream)
        return host.value

    with gpu.holding(stream):
        copied = in_thread(copy)
        want(not gpu.at_a_glance(copied.done), "the call returned while its stream was busy")
    want(copied.result() == 7, "the call returned before it had written")


@experiment()
def pinned_source(gpu: Gpu) -> None:
    """cudaMemcpyAsync reads pinned and registered memory when its stream comes to it, not at the call."""
    stream, size = new_stream(), 8 * max(COUNTS)
    pages = (ctypes.c_char * size).from_buffer(mmap.mmap(-1, size))
    call("cudaHostRegister", pages, size, PORTABLE_AND_MAPPED)
    hosts = {"pinned": get("cudaMallocHost", ctypes.c_void_p, size), "registered": ctypes.addressof(pages)}
    copies = {(kind, count): allocate(count) for kind in hosts for count in COUNTS}
    with gpu.holding(stream):
        for host in hosts.values():
            ctypes.memset(host, 0, size)
        for (kind, count), memory in copies.items():
            call("cudaMemcpyAsync", memory, hosts[kind], 8 * count, BY_ADDRESS, stream)
        for host in hosts.values():
            ctypes.memset(host, 1, size)
    for (kind, count), memory in copies.items():
        want(all(read(memory, count)), f"{8 * count} bytes of {kind} memory were read at the call")


@experiment()
def free_waits(gpu: Gpu) -> None:
    """cudaFree waits for the kernels that run on the device."""
    stream, memory = new_stream(), allocate()
    with gpu.holding(stream):
        freed = in_thread(lambda: call("cudaFree", memory))
        want(not gpu.at_a_glance(freed.done), "it returned while a kernel ran")
    freed.result()


@experiment()
def pool_order(gpu: Gpu) -> None:
    """cudaFreeAsync does not wait, and leaves the memory to the work that its stream already has."""
    stream, seen = new_stream(), gpu.word()
    memory = get("cudaMallocAsync", ctypes.c_void_p, 8, stream)
    launch("copy", stream, memory, gpu.word(7))
    with gpu.holding(stream):
        launch("copy", stream, seen, memory)
        freed = in_thread(lambda: call("cudaFreeAsync", memory, stream))
        want(gpu.soon(freed.done), "it waited for the stream")
    freed.result()
    call("cudaStreamSynchronize", stream)
    want(seen.value == 7, f"a kernel before the call read {seen.value:#x}, not 7")


@experiment()
def pointer_kinds(gpu: Gpu) -> None:
    """cudaPointerGetAttributes tells device, registered and pageable memory apart, and refuses none of them."""
    kinds = {
        "memory of cudaMalloc": (allocate(2) + 8, "device"),
        "memory of a pool": (get("cudaMallocAsync", ctypes.c_void_p, 8, new_stream()), "device"),
        "registered memory": (gpu.words_on_device and ctypes.addressof(gpu.words), "host"),
        "pageable memory": (ctypes.create_string_buffer(8), "unregistered"),
    }
    with answers() as expect:
        for what, (address, wanted) in kinds.items():
            found = (ctypes.c_int * 64)()  # more than cudaPointerAttributes, which begins with the type
            call("cudaPointerGetAttributes", found, address)
            expect(what, ("unregistered", "host", "device", "managed")[found[0]], wanted)
