"""What may be done while a stream is captured into a graph."""

import ctypes

from cuda_stand_in.runtime import call, get

from .gpu import BY_ADDRESS, LEGACY, Gpu, allocate, in_thread, launch, new_event, new_stream
from .table import answer_of, answers, experiment, want

GLOBAL, RELAXED = 0, 2  # cudaStreamCaptureMode
UNSUPPORTED, INVALIDATED = "cudaErrorStreamCaptureUnsupported", "cudaErrorStreamCaptureInvalidated"


def end_capture(stream: int) -> str:
    return answer_of("cudaStreamEndCapture", stream, ctypes.byref(ctypes.c_void_p()))


def order(first: int, then: int, event: int) -> None:
    call("cudaEventRecord", event, first)
    call("cudaStreamWaitEvent", then, event, 0)


@experiment()
def replay(gpu: Gpu) -> None:
    """A stream that waits for a captured one is captured too, and its kernels run at each launch of the graph, not
    before."""
    origin, joined, event, source, target = new_stream(), new_stream(), new_event(), gpu.word(7), gpu.word()
    gpu.mark(origin)  # memory cannot be registered in a capture
    graph = ctypes.c_void_p()
    call("cudaStreamBeginCapture", origin, GLOBAL)
    order(origin, joined, event)
    launch("copy", joined, target, source)
    order(joined, origin, event)
    call("cudaStreamEndCapture", origin, ctypes.byref(graph))
    call("cudaDeviceSynchronize")
    want(not target, "the kernel ran during the capture")
    executable = get("cudaGraphInstantiate", ctypes.c_void_p, graph, 0)
    for value in (8, 9):
        source.set(value)
        call("cudaGraphLaunch", executable, origin)
        call("cudaStreamSynchronize", origin)
        want(target.value == value, f"a launch of the graph copied {target.value}, not {value}")


@experiment()
def capture_refusals(gpu: Gpu) -> None:
    """Waits, cudaMalloc, copies of pageable memory and work on the legacy stream are refused in a capture and end it;
    so does a stream that is not joined again."""
    memory, event, out = allocate(), new_event(), ctypes.byref(ctypes.c_void_p())
    gpu.mark(new_stream())
    pageable = ctypes.create_string_buffer(8)
    refused = {
        "cudaStreamSynchronize": (UNSUPPORTED, lambda stream: (stream,)),
        "cudaMalloc": (UNSUPPORTED, lambda stream: (out, 8)),
        "cudaMemcpyAsync": (UNSUPPORTED, lambda stream: (memory, pageable, 8, BY_ADDRESS, stream)),
        "cudaMemsetAsync": ("cudaErrorStreamCaptureImplicit", lambda stream: (memory, 0, 8, LEGACY)),
    }
    with answers() as expect:
        for name, (error, arguments) in refused.items():
            stream = get("cudaStreamCreate", ctypes.c_void_p)
            call("cudaStreamBeginCapture", stream, GLOBAL)
            expect(name, answer_of(name, *arguments(stream)), error)
            expect(f"the end of the capture after {name}", end_capture(stream), INVALIDATED)
        origin, branch = new_stream(), new_stream()
        call("cudaStreamBeginCapture", origin, GLOBAL)
        order(origin, branch, event)
        launch("copy", branch, memory, gpu.one)
        expect("the end without a join", end_capture(origin), "cudaErrorStreamCaptureUnjoined")


@experiment()
def relaxed_thread(gpu: Gpu) -> None:
    """Another thread's cudaEventQuery ends a capture, unless that thread has chosen the relaxed mode."""
    event = new_event()
    call("cudaEventRecord", event, new_stream())
    call("cudaDeviceSynchronize")

    def query(mode: int) -> str:
        call("cudaThreadExchangeStreamCaptureMode", ctypes.byref(ctypes.c_int(mode)))
        return answer_of("cudaEventQuery", event)

    modes = {"relaxed": (RELAXED, "cudaSuccess", "cudaSuccess"), "global": (GLOBAL, UNSUPPORTED, INVALIDATED)}
    with answers() as expect:
        for name, (mode, of_query, of_end) in modes.items():
            stream = new_stream()
            call("cudaStreamBeginCapture", stream, GLOBAL)
            expect(f"the query in the {name} mode", in_thread(lambda mode=mode: query(mode)).result(), of_query)
            expect(f"the end of the capture after the {name} query", end_capture(stream), of_end)
