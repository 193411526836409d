// The steps of a compressed all-reduce whose payloads another library carries. See pycoll/torch/payloads/two_shots.py.
#include <pybind11/stl.h>

#include "bind/bind.h"
#include "bind/borrow.h"
#include "codec/chunk_codecs.h"
#include "codec/floats.h"
#include "codec/payloads.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

using Array = const py::object&;
constexpr const char* kName = "compress_hook";

// A codec::Payloads for one call. On a device it only enqueues, on the stream that the array's library is using.
class OnCallersStream {
 public:
  // The default stream is enough for calls that enqueue nothing.
  explicit OnCallersStream(Device device, DeviceRuntime::Stream stream = nullptr)
      : device_(device),
        stream_(device.is_host() ? nullptr : std::make_unique<DeviceStream>(device, stream)),
        on_(stream_.get()) {}

  codec::Payloads* operator->() { return &payloads_; }

 private:
  const OnDevice device_;
  const std::unique_ptr<DeviceStream> stream_;
  const OnStream on_;
  codec::Payloads payloads_{stream_.get()};
};

class PyPayloads {
 public:
  using Parts = std::vector<std::array<size_t, 3>>;  // each part's first element, count and payload offset

  // All later arrays must be on the device of `like`.
  explicit PyPayloads(Array like) : device_(Borrowed(like, kName, Access::read).buffer().device) {}

  size_t bytes(const codec::Codec& codec, size_t count) const { return OnCallersStream(device_)->bytes(codec, count); }
  bool takes_halves(const codec::Codec& codec) const { return OnCallersStream(device_)->takes_halves(codec); }

  // Encodes parts of `x` into `wire`. `rule` has the bound and the feed of a FeedbackRule.
  void encode(const codec::Codec& codec, Array x, Array residual, const Parts& parts, Array wire, uint64_t step,
              uint32_t stream, uint64_t index, int weight, const std::array<float, 2>& rule) const {
    const Borrowed in = floats_for(codec, x), to = borrow(wire, DType::u8);
    const std::optional<Borrowed> kept = residual_of(residual, in);
    const codec::EncodeContext moment{step, stream, index, {rule[0], rule[1]}};
    run(in, [&](OnCallersStream& payloads) {
      payloads->encode(codec, in.buffer(), kept ? kept->buffer() : Buffer{}, moment,
                       parts_of(payloads, codec, parts, in, to), weight);
    });
  }

  // Computes out = (x + residual + payloads) / divisor, and clears the residual. An offset of None marks the position
  // of x among the terms.
  void sum(const codec::Codec& codec, Array out, Array x, Array residual,
           const std::vector<std::optional<size_t>>& offsets, Array wire, int divisor) const {
    const Borrowed to = borrow(out, DType::f32), own = floats_for(codec, x), from = borrow(wire, DType::u8);
    want_count(own, to);
    const std::optional<Borrowed> kept = residual_of(residual, own);
    run(to, [&](OnCallersStream& payloads) {
      std::vector<ConstBytes> terms;
      for (const auto& offset : offsets)
        terms.push_back(offset ? parts_of(payloads, codec, {{0, to.buffer().count, *offset}}, to, from)[0].payload
                               : Bytes());
      payloads->sum(codec, {to.buffer(), divisor, own.buffer(), kept ? codec::floats(kept->buffer()) : nullptr}, terms);
    });
  }

  void sum_arrays(Array out, const std::vector<py::object>& arrays, int divisor) const {
    const Borrowed to = borrow(out, DType::f32);
    PYCOLL_CHECK(!arrays.empty(), kName, ": got no array to sum, wanted at least one");
    const DType dtype = Borrowed(arrays.front(), kName, Access::read).buffer().dtype;
    std::vector<Borrowed> held;
    std::vector<ConstBuffer> terms;
    for (Array array : arrays) {
      want_count(held.emplace_back(borrow(array, is_half(dtype) ? dtype : DType::f32)), to);
      terms.push_back(held.back().buffer());
    }
    run(to, [&](OnCallersStream& payloads) { payloads->sum_arrays(to.buffer(), terms, divisor); });
  }

  void decode(const codec::Codec& codec, Array out, const Parts& parts, Array wire) const {
    const Borrowed to = floats_for(codec, out), from = borrow(wire, DType::u8);
    run(to, [&](OnCallersStream& payloads) {
      payloads->decode(codec, to.buffer(), parts_of(payloads, codec, parts, to, from));
    });
  }

  // Calls ChunkCodecs::rescale() on a device array.
  void rescale(Array x, Array factor) const {
    const Borrowed array(x, kName, Access::write), by = borrow(factor, DType::f32);
    want(array, is_half(array.buffer().dtype) ? array.buffer().dtype : DType::f32);
    PYCOLL_CHECK(by.buffer().count == 1 && !device_.is_host(), kName, ": got ", by.buffer().count, " factors in ",
                 name_of(device_), ", wanted one on a GPU");
    run(array, [&](OnCallersStream&) { codec::chunk_codecs().rescale(array.buffer(), codec::floats(by.buffer())); });
  }

 private:
  void want(const Borrowed& array, DType dtype) const {
    const Buffer& memory = array.buffer();
    PYCOLL_CHECK(memory.dtype == dtype && (memory.device == device_ || !memory.count), kName, ": got an array of ",
                 name_of(memory.dtype), ", wanted ", name_of(dtype), " on the gradients' device");
  }
  static void want_count(const Borrowed& array, const Borrowed& other) {
    PYCOLL_CHECK(array.buffer().count == other.buffer().count, kName, ": got an array of ", array.buffer().count,
                 " elements, wanted ", other.buffer().count);
  }

  Borrowed borrow(Array x, DType dtype) const {
    Borrowed array(x, kName, Access::write);
    want(array, dtype);
    return array;
  }
  Borrowed floats_for(const codec::Codec& codec, Array x) const {
    Borrowed array(x, kName, Access::write);
    const DType dtype = array.buffer().dtype;
    want(array, is_half(dtype) && takes_halves(codec) ? dtype : DType::f32);
    return array;
  }
  std::optional<Borrowed> residual_of(Array residual, const Borrowed& x) const {
    if (residual.is_none()) return {};
    Borrowed kept = borrow(residual, DType::f32);
    want_count(kept, x);
    return kept;
  }

  static std::vector<codec::Part> parts_of(OnCallersStream& payloads, const codec::Codec& codec, const Parts& parts,
                                           const Borrowed& x, const Borrowed& wire) {
    std::vector<codec::Part> found;
    for (const auto [begin, count, offset] : parts) {
      const size_t length = payloads->bytes(codec, count);
      PYCOLL_CHECK(begin + count <= x.buffer().count && offset + length <= wire.buffer().count, kName,
                   ": got a part that lies outside its array or its payloads");
      found.push_back({{begin, count}, wire.buffer().span().subspan(offset, length)});
    }
    return found;
  }

  static void run(const Borrowed& array, const std::function<void(OnCallersStream&)>& work) {
    if (array.buffer().count == 0) return;
    const py::gil_scoped_release unlocked;
    OnCallersStream payloads(array.buffer().device, array.stream().value_or(nullptr));
    work(payloads);
  }

  const Device device_;
};

}  // namespace

void bind_payloads(py::module_& m) {
  py::class_<PyPayloads>(m, "Payloads")
      .def(py::init<const py::object&>(), py::arg("like"))
      .def("bytes", &PyPayloads::bytes)
      .def("takes_halves", &PyPayloads::takes_halves)
      .def("encode", &PyPayloads::encode)
      .def("sum", &PyPayloads::sum)
      .def("sum_arrays", &PyPayloads::sum_arrays)
      .def("decode", &PyPayloads::decode)
      .def("rescale", &PyPayloads::rescale);
}

}  // namespace pycoll::bind
