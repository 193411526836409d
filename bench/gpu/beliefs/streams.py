"""What streams and events put in order."""

import ctypes

from cuda_stand_in.runtime import call, get

from .gpu import LEGACY, Gpu, new_event, new_stream
from .table import answer_of, answers, experiment, want


@experiment()
def stream_order(gpu: Gpu) -> None:
    """A launch does not wait, and its kernel begins when the one before it on the stream has ended."""
    stream = new_stream()
    with gpu.holding(stream):
        second = gpu.mark(stream)
        want(not gpu.at_a_glance(second), "the second kernel ran beside the first")
    call("cudaStreamSynchronize", stream)
    want(second, "cudaStreamSynchronize returned before the second kernel had run")


@experiment()
def legacy_stream(gpu: Gpu) -> None:
    """The legacy stream and blocking streams wait for each other, and non-blocking streams take no part in that."""
    blocking, apart = get("cudaStreamCreate", ctypes.c_void_p), new_stream()
    names = {LEGACY: "the legacy stream", blocking: "a blocking stream", apart: "a non-blocking stream"}
    for busy, other in ((LEGACY, blocking), (blocking, LEGACY)):
        with gpu.holding(busy):
            want(not gpu.at_a_glance(gpu.mark(other)), f"{names[other]} did not wait for {names[busy]}")
        call("cudaDeviceSynchronize")
    for busy, other in ((LEGACY, apart), (apart, LEGACY)):
        with gpu.holding(busy):
            want(gpu.soon(gpu.mark(other)), f"{names[other]} waited for {names[busy]}")


@experiment()
def event_order(gpu: Gpu) -> None:
    """cudaStreamWaitEvent holds up a stream until the event's last record before the call, even if the event is then
    recorded anew or destroyed."""
    busy, waiting, idle, event = new_stream(), new_stream(), new_stream(), new_event()
    with gpu.holding(busy):
        call("cudaEventRecord", event, busy)
        call("cudaStreamWaitEvent", waiting, event, 0)
        call("cudaEventRecord", event, idle)
        call("cudaEventDestroy", event)
        behind = gpu.mark(waiting)
        want(not gpu.at_a_glance(behind), "the stream went on before the event")
    want(gpu.soon(behind), "the stream did not go on after the event")


@experiment()
def queries(gpu: Gpu) -> None:
    """Streams and events are not ready while a kernel before them runs; an event that was never recorded is ready."""
    stream, event = new_stream(), new_event()
    with answers() as expect:
        expect("an event that was never recorded", answer_of("cudaEventQuery", event), "cudaSuccess")
        with gpu.holding(stream):
            call("cudaEventRecord", event, stream)
            expect("an event behind a kernel", answer_of("cudaEventQuery", event), "cudaErrorNotReady")
            expect("a busy stream", answer_of("cudaStreamQuery", stream), "cudaErrorNotReady")
        call("cudaStreamSynchronize", stream)
        expect("an event that was reached", answer_of("cudaEventQuery", event), "cudaSuccess")


@experiment()
def destroyed_stream(gpu: Gpu) -> None:
    """cudaStreamDestroy does not wait, and the stream's work is still done."""
    stream = new_stream()
    with gpu.holding(stream):
        behind = gpu.mark(stream)
        call("cudaStreamDestroy", stream)
    want(gpu.soon(behind), "a kernel that the stream had was not run")
