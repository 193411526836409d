"""The CUDA codecs from Python: what they refuse and say without a device; on one, their bytes beside the CPU's."""

import os
import sys

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from support import devices
from support.devices import to_device, to_host
from support.launch import run_command

import pycoll
from pycoll import Cast, Chain, Fp8, Identity, Int4, Int8, InvalidArgument, RandomK, SharedScale, Sign, TopK
from pycoll.codec import decode, encode, most_bytes

_cuda = pytest.importorskip("pycoll._cuda", reason="built without nvcc")

CODECS = {
    "identity": Identity(),
    "bf16": Cast(),
    "fp16": Cast("fp16"),
    "int8": Int8(),
    "int8-stochastic": Int8(block=64, rounding="stochastic", seed=3),
    "int4": Int4(),
    "e4m3": Fp8(),
    "e5m2": Fp8("e5m2", block=4096),
    "sign": Sign(),
    "topk-exact": TopK(0.05, exact=True),
    "topk-near": TopK(0.05),
    "topk-nearly-all": TopK(0.9),
    "topk-bf16": TopK(0.05, values="bf16"),
    "topk-int8": Chain(TopK(0.05), Int8()),
    "topk-int4": TopK(0.05, values="int4"),
    "randomk": RandomK(0.05, seed=9),
    "int2": pycoll.Int2(1024),
    "elias": pycoll.Elias(1.5),
    "tiles": pycoll.TileTopK(0.03),
}


class Pretended:
    """Says that it is an array of a device, and is memory of nobody."""

    def __init__(self, count, typestr="<f4", **facts):
        self.__cuda_array_interface__ = {"shape": (count,), "typestr": typestr, "data": (4096, False), "version": 3}
        self.__cuda_array_interface__ |= facts


def wire_of(count=1000, **facts):
    return Pretended(count, "|u1", **facts)


@pytest.fixture
def no_driver():
    if cuda_stand_in.has_gpu():
        pytest.skip("there is a CUDA device")
    pretended = not cuda_stand_in.why_not()
    if pretended:
        runtime.configure(devices=-1)
    yield
    if pretended:
        runtime.configure(devices=1)


@pytest.fixture
def torch():
    if not (cuda_stand_in.has_gpu() and devices.has_cuda_torch()):
        pytest.skip("no CUDA device for torch")
    return pytest.importorskip("torch")


@pytest.mark.parametrize(
    "call",
    [
        lambda x: _cuda.encode(Int8().core, x, wire_of()),
        lambda x: _cuda.decode_into(x, wire_of()),
        lambda x: _cuda.decode_add(x, wire_of()),
        lambda x: _cuda.header(wire_of()),
        lambda x: _cuda.check(wire_of()),
        lambda x: _cuda.select_topk(x, 3, Pretended(3, "<i4"), Pretended(3), Pretended(2, "<i4")),
        lambda x: encode(x, TopK(0.1), wire=wire_of()),
        lambda x: decode(wire_of(), x),
        lambda x: decode(wire_of(), x, add=True),
    ],
)
def test_without_a_device_calls_say_what_is_missing(no_driver, call):
    with pytest.raises(pycoll.DeviceError, match=r"NVIDIA driver|no device"):
        call(Pretended(100))


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda: encode(Pretended(3, "<f8"), Int8(), wire=wire_of()), "x has elements of type <f8, wanted <f4"),
        (lambda: encode(Pretended(3, strides=(8,)), Int8(), wire=wire_of()), "x is not contiguous"),
        (lambda: encode(Pretended(3), Int8(), wire=wire_of(data=(4096, True))), "wire is read-only"),
        (lambda: encode(Pretended(3), Int8(), wire=Pretended(99)), "wire has elements of type <f4"),
        (lambda: encode(Pretended(3), Int8(), wire=wire_of(), residual=Pretended(4)), "residual has 4 elements"),
        (lambda: encode(Pretended(3), Int8(), wire=wire_of(50)), "wire has 50 bytes, wanted 51"),
        (lambda: encode(Pretended(3), SharedScale(), wire=wire_of()), "SharedScale"),
        (lambda: decode(wire_of(strides=(2,)), Pretended(3)), "wire is not contiguous"),
        (lambda: decode(wire_of(), Pretended(3, data=(4098, False))), "out is not aligned to its elements of 4 bytes"),
        (
            lambda: _cuda.select_topk(Pretended(9), 5, Pretended(4, "<i4"), Pretended(5), Pretended(2, "<i4")),
            "room for 4 and 5",
        ),
    ],
)
def test_bad_arguments_are_refused(call, says):
    with pytest.raises(InvalidArgument, match=says):
        call()


@pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())
def test_a_driver_that_is_too_old_is_told_from_none():
    runtime.configure(driver=(_cuda.RUNTIME_VERSION // 1000 - 1) * 1000 + 40)
    try:
        with pytest.raises(pycoll.DeviceError, match=r"built with CUDA .* driver knows only CUDA \d+\.4: install"):
            _cuda.device_count()
    finally:
        runtime.configure(driver=0)


@pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())
def test_the_torch_backend_uses_host_memory_if_the_driver_is_too_old(caplog):
    staging = pytest.importorskip("pycoll.torch.staging")
    runtime.configure(driver=11080)
    try:
        assert not staging._runs_kernels.__wrapped__(0)
    finally:
        runtime.configure(driver=0)
    assert "driver knows only CUDA 11.8" in caplog.text


def test_the_real_module_needs_a_driver():
    if cuda_stand_in.has_gpu():
        pytest.skip("there is a CUDA device")
    command = [sys.executable, "-c", "from pycoll import _cuda; _cuda.device_count()"]
    ended = run_command(command)
    assert "DeviceError: cuda: this machine has no NVIDIA driver" in ended.stderr


# ---- On a device


needs_stand_in = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())


def needs_device(test):
    return pytest.mark.gpu(pytest.mark.skipif(bool(devices.why_none()), reason=devices.why_none())(test))


def normal(count, seed=0):
    return np.random.default_rng([seed, count]).standard_normal(count).astype(np.float32)


def same_bits(array, x):
    return np.array_equal(to_host(array).view(np.uint8), x.view(np.uint8))


def encoded(x, codec, **how):
    """Into memory that pycoll allocates, where it knows the array's library, or else into a used wire."""
    if not hasattr(x, "is_cuda"):
        how["wire"] = to_device(np.full(most_bytes(codec, len(x)), 0xA5, np.uint8))
    return encode(x, codec, **how)


def decoded(wire, count):
    return decode(wire, None if hasattr(wire, "is_cuda") else to_device(np.empty(count, np.float32)))


@pytest.mark.sweep
@needs_device
@pytest.mark.parametrize("name", CODECS)
def test_bytes_are_those_of_the_cpu(name):
    codec = CODECS[name]
    for count in (0, 1, 1003, 300_000):
        x, kept, acc = (normal(count, seed) for seed in range(3))
        own, own_kept, own_acc = (to_device(array) for array in (x, kept, acc))
        assert same_bits(encoded(own, codec, step=5, stream=2), encode(x, codec, step=5, stream=2))
        wanted = encode(x, codec, residual=kept)
        wire = encoded(own, codec, residual=own_kept)
        assert same_bits(wire, wanted)
        assert same_bits(own_kept, kept)
        assert same_bits(decoded(wire, count), decode(wanted))
        assert decode(wire, own_acc, add=True) is own_acc
        assert same_bits(own_acc, decode(wanted, acc, add=True))


@needs_device
@pytest.mark.parametrize("name", CODECS)
def test_corrupted_wires_are_refused_in_the_same_words(name):
    wire = encode(normal(3000), CODECS[name])
    for at in (0, 5, 8, 16, 24, 28, 33, len(wire) - 1):
        broken = wire.copy()
        broken[at] ^= 0x5A
        with pytest.raises(pycoll.TransportError) as on_cpu:
            decode(broken, np.empty(3000, np.float32))
        out = to_device(np.full(3000, 7, np.float32))
        with pytest.raises(pycoll.TransportError) as raised:
            decode(to_device(broken), out)
        assert str(raised.value) == str(on_cpu.value)
        assert (to_host(out) == 7).all(), "something was written"
        with pytest.raises(pycoll.TransportError):
            decoded(to_device(broken), 3000)
    for length in (0, 31, 32, len(wire) - 1):
        with pytest.raises(pycoll.TransportError, match="cut off"):
            decode(to_device(wire[:length]), to_device(np.empty(3000, np.float32)))


@pytest.mark.gpu
def test_calls_are_of_the_current_stream(torch):
    stream, x = torch.cuda.Stream(), torch.zeros(1 << 24, device="cuda")
    torch.cuda.synchronize()
    with torch.cuda.stream(stream):
        for _ in range(50):
            x += 1  # what another stream would not wait for
        wire = encode(x, Identity())
    stream.synchronize()
    assert (decode(wire) == 50).all()


@needs_stand_in
def test_calls_are_of_the_stream_that_an_interface_names():
    from cuda_stand_in.arrays import DeviceArray, Stream

    for _ in range(20):
        stream = Stream()
        x = DeviceArray(np.zeros(1000, np.float32), stream=stream)
        wire = DeviceArray(np.zeros(most_bytes(Identity(), 1000), np.uint8), stream=stream)
        for value in range(5):
            x.set(value)  # what another stream would not wait for
        assert (decode(encode(x, Identity(), wire=wire).get()) == 4).all()


@needs_stand_in
def test_streams_of_the_arrays_of_a_call_wait_for_each_other():
    from cuda_stand_in.arrays import DeviceArray, Stream

    for _ in range(20):
        x = DeviceArray(np.zeros(1000, np.float32), stream=Stream())
        wire = DeviceArray(np.zeros(most_bytes(Identity(), 1000), np.uint8), stream=Stream())
        wire.set(7)
        x.set(4)
        encode(x, Identity(), wire=wire)
        x.set(9)
        assert (decode(wire.get()) == 4).all()


@needs_device
def test_arrays_of_the_host_and_of_a_device_do_not_mix():
    x = to_device(np.ones(9, np.float32))
    with pytest.raises(InvalidArgument, match="residual is a ndarray in host memory"):
        encoded(x, Int8(), residual=np.zeros(9, np.float32))
    with pytest.raises(InvalidArgument, match="wire is a ndarray in host memory"):
        decode(encode(np.ones(9, np.float32), Int8()), x)


@pytest.mark.gpu
def test_what_requires_grad_is_only_read(torch):
    x, wire = torch.ones(9, device="cuda"), torch.empty(500, dtype=torch.uint8, device="cuda")
    with pytest.raises(InvalidArgument, match="requires grad"):
        encode(x, Int8(), residual=torch.zeros(9, device="cuda", requires_grad=True))
    assert len(encode(x.requires_grad_(), Int8(), wire=wire)) == most_bytes(Int8(), 9)


@needs_device
@pytest.mark.parametrize("count", [1, 4097, 3_000_000 if cuda_stand_in.has_gpu() else 300_000])
def test_topk_on_a_device(count):
    kept, k = to_device(np.zeros(2, np.int32)), max(1, count // 100)
    residual, wanted = to_device(np.zeros(count, np.float32)), np.zeros(count, np.float32)
    index, value = to_device(np.zeros(k, np.int32)), to_device(np.zeros(k, np.float32))
    for step in range(3):
        x = normal(count, step)
        assert _cuda.select_topk(to_device(x), k, index, value, kept, residual) == k
        wanted += x
        chosen = np.sort(np.argsort(-np.abs(wanted), kind="stable")[:k])
        np.testing.assert_array_equal(to_host(index), chosen)
        np.testing.assert_array_equal(to_host(value), wanted[chosen])
        wanted[chosen] = 0
        np.testing.assert_array_equal(to_host(residual), wanted)


ON_DEVICE_1 = """
import threading
import numpy as np
from cuda_stand_in.arrays import DeviceArray, call
from cuda_stand_in.runtime import has_context
from pycoll import Identity, _cuda
from pycoll.codec import decode, encode

def use():
    encode(x, Identity(), wire=wire)
    _cuda.reduce_all(y.address, [y.address, x.address], 100, "f32")
    decode(wire, y, add=True)
    decode(encode(empty, Identity(), wire=wire), empty)

call("cudaSetDevice", 1)
x, y, empty = (DeviceArray(np.ones(count, np.float32), device=1) for count in (100, 100, 0))
wire = DeviceArray(np.zeros(432, np.uint8), device=1)
thread = threading.Thread(target=use)  # whose device is 0, as that of each new thread
thread.start(), thread.join()
print(y.get().sum(), has_context(0), has_context(1))
"""


@needs_stand_in
def test_arrays_of_one_device_make_no_context_on_another():
    env = os.environ | cuda_stand_in.environment({"devices": 2})
    command = [sys.executable, "-c", ON_DEVICE_1]
    ended = run_command(command, env=env)
    assert ended.stdout == "300.0 False True\n", ended


@needs_stand_in
def test_what_waits_cannot_be_captured():
    from cuda_stand_in.arrays import DeviceArray, Stream, call

    stream = Stream()
    x, wire = (DeviceArray(np.zeros(count, dtype), stream=stream) for count, dtype in ((9, np.float32), (68, np.uint8)))
    call("cudaStreamBeginCapture", stream.handle, 0)
    encode(x, Identity(), wire=wire)
    with pytest.raises(pycoll.DeviceError, match="its stream is being captured into a CUDA graph"):
        decode(wire, x)
