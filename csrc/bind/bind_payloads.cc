// The steps of a compressed all-reduce whose payloads another library carries. See pycoll/torch/group_mean.py.
#include <pybind11/stl.h>

#include "bind/bind.h"
#include "bind/borrow.h"
#include "codec/floats.h"
#include "codec/payloads.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

class PyPayloads {
 public:
  using Array = const py::object&;
  using Parts = std::vector<std::array<size_t, 3>>;  // of each, the first element, the count, and the payload's offset

  // All arrays must be where `like` is.
  explicit PyPayloads(Array like) : device_(Borrowed(like, kName, Access::read).buffer().device) {
    const OnDevice on(device_);
    if (!device_.is_host()) stream_.emplace(device_);
    payloads_.emplace(stream_ ? &*stream_ : nullptr);
  }
  ~PyPayloads() {
    const OnDevice on(device_, std::nothrow);
    payloads_.reset();
    stream_.reset();
  }

  size_t bytes(const codec::Codec& codec, size_t count) {
    const OnStream on(stream_ ? &*stream_ : nullptr);
    return payloads_->bytes(codec, count);
  }

  // rule: the bound and the feed of a FeedbackRule.
  void encode(const codec::Codec& codec, Array x, Array residual, const Parts& parts, Array wire, uint64_t step,
              uint32_t stream, uint64_t index, int weight, const std::array<float, 2>& rule) {
    const Borrowed in = borrow(x, DType::f32), to = borrow(wire, DType::u8);
    const std::optional<Borrowed> kept = residual_of(residual, in);
    const std::vector<codec::Part> found = parts_of(codec, parts, in, to);
    const codec::Moment moment{step, stream, index, {rule[0], rule[1]}};
    run(in, [&] { payloads_->encode(codec, in.buffer(), kept ? kept->buffer() : Buffer{}, moment, found, weight); });
  }

  // x = (x + residual + payloads) / divisor, with x in the place of the offset None. The residual is cleared.
  void sum(const codec::Codec& codec, Array x, Array residual, const std::vector<std::optional<size_t>>& offsets,
           Array wire, int divisor) {
    const Borrowed own = borrow(x, DType::f32), from = borrow(wire, DType::u8);
    const std::optional<Borrowed> kept = residual_of(residual, own);
    std::vector<ConstBytes> terms;
    for (const auto& offset : offsets)
      terms.push_back(offset ? parts_of(codec, {{0, own.buffer().count, *offset}}, own, from)[0].payload : Bytes());
    run(own, [&] {
      payloads_->sum(codec, {own.buffer(), divisor, own.buffer(), kept ? codec::floats(kept->buffer()) : nullptr},
                     terms);
    });
  }

  void decode(const codec::Codec& codec, Array out, const Parts& parts, Array wire) {
    const Borrowed to = borrow(out, DType::f32), from = borrow(wire, DType::u8);
    const std::vector<codec::Part> found = parts_of(codec, parts, to, from);
    run(to, [&] { payloads_->decode(codec, to.buffer(), found); });
  }

 private:
  static constexpr const char* kName = "compress_hook";

  Borrowed borrow(Array x, DType dtype) const {
    Borrowed array(x, kName, Access::write);
    const Buffer& memory = array.buffer();
    PYCOLL_CHECK(memory.dtype == dtype && (memory.device == device_ || !memory.count), kName, ": got an array of ",
                 name_of(memory.dtype), ", wanted ", name_of(dtype), " on the gradients' device");
    return array;
  }

  std::optional<Borrowed> residual_of(Array residual, const Borrowed& x) const {
    if (residual.is_none()) return {};
    Borrowed kept = borrow(residual, DType::f32);
    PYCOLL_CHECK(kept.buffer().count == x.buffer().count, kName, ": got a residual of ", kept.buffer().count,
                 " elements for ", x.buffer().count);
    return kept;
  }

  std::vector<codec::Part> parts_of(const codec::Codec& codec, const Parts& parts, const Borrowed& x,
                                    const Borrowed& wire) {
    std::vector<codec::Part> found;
    for (const auto [begin, count, offset] : parts) {
      const size_t length = bytes(codec, count);
      PYCOLL_CHECK(begin + count <= x.buffer().count && offset + length <= wire.buffer().count, kName,
                   ": got a part that lies outside its array or its payloads");
      found.push_back({{begin, count}, wire.buffer().span().subspan(offset, length)});
    }
    return found;
  }

  // On a device it only enqueues, in the order of the array's stream.
  void run(const Borrowed& array, const std::function<void()>& work) {
    if (array.buffer().count == 0) return;
    const py::gil_scoped_release unlocked;
    const OnStream on(stream_ ? &*stream_ : nullptr);
    if (stream_) stream_->follow(*array.stream());
    work();
    if (stream_) stream_->lead(*array.stream());
  }

  const Device device_;
  std::optional<DeviceStream> stream_;
  std::optional<codec::Payloads> payloads_;
};

}  // namespace

void bind_payloads(py::module_& m) {
  py::class_<PyPayloads>(m, "Payloads")
      .def(py::init<const py::object&>(), py::arg("like"))
      .def("bytes", &PyPayloads::bytes)
      .def("encode", &PyPayloads::encode)
      .def("sum", &PyPayloads::sum)
      .def("decode", &PyPayloads::decode);
}

}  // namespace pycoll::bind
