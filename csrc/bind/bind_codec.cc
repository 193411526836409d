#include "bind/bind.h"
#include "bind/py_feedback.h"
#include "codec/blocks.h"
#include "codec/elias.h"
#include "codec/randomk.h"
#include "codec/shared_scale.h"
#include "codec/tiles.h"
#include "codec/topk.h"
#include "core/error.h"

namespace pycoll::bind {
namespace py = pybind11;
using codec::Codec;
using codec::ValueFormat;

namespace {

using Object = const py::object&;

ValueFormat parse_format(const std::string& name) {
  constexpr std::string_view names[codec::kValueFormats] = {"f32",  "f16",  "bf16", "int8",
                                                            "int4", "e4m3", "e5m2", "bit"};
  for (int i = 0; i < codec::kValueFormats; ++i)
    if (names[i] == name) return ValueFormat(i);
  throw InvalidArgument(concat("format is \"", name, "\", wanted f32, f16, bf16, int8, int4, e4m3, e5m2 or bit"));
}

std::shared_ptr<Codec> blocks(const std::string& format, uint32_t block, bool stochastic, uint64_t seed) {
  return codec::make({parse_format(format), block, stochastic, seed});
}
std::shared_ptr<Codec> topk(double ratio, size_t k, bool exact, const std::string& format) {
  return std::make_shared<codec::TopK>(codec::Sparsity{ratio, k}, exact, parse_format(format));
}
std::shared_ptr<Codec> tiles(double ratio, size_t k, uint32_t tile, uint32_t width) {
  return codec::Tiled::top_k({ratio, k}, tile, width);
}
std::shared_ptr<Codec> int2(uint32_t block) {
  return codec::Tiled::int2(block);
}
std::shared_ptr<Codec> elias(double bits) {
  return std::make_shared<codec::Elias>(bits);
}
std::shared_ptr<Codec> randomk(double ratio, size_t k, uint64_t seed) {
  return std::make_shared<codec::RandomK>(codec::Sparsity{ratio, k}, seed);
}
std::shared_ptr<Codec> shared_scale(int bits, uint32_t block) {
  return std::make_shared<codec::SharedScale>(bits, block);
}

void check_dtype(const Borrowed& array, const char* operation, const char* argument, DType wanted) {
  const DType dtype = array.buffer().dtype;
  PYCOLL_CHECK(dtype == wanted, operation, ": ", argument, " is an array of ", name_of(dtype), ", wanted ",
               name_of(wanted));
}

// A borrowed array of f32.
class Floats {
 public:
  Floats(Object x, const char* operation, const char* argument, Access access) : array_(x, operation, access) {
    check_dtype(array_, operation, argument, DType::f32);
  }
  float* data() const { return reinterpret_cast<float*>(array_.buffer().data); }
  size_t count() const { return array_.buffer().count; }
  std::span<float> span() const { return {data(), count()}; }

 private:
  Borrowed array_;
};

size_t encode(const Codec& self, Object x, Object wire, Object residual, uint64_t step, uint32_t stream,
              uint64_t index) {
  const Floats in(x, "encode", "x", Access::read);
  const Borrowed to(wire, "encode", Access::write);
  check_dtype(to, "encode", "wire", DType::u8);
  std::optional<Floats> kept;
  if (!residual.is_none()) kept.emplace(residual, "encode", "residual", Access::write);
  PYCOLL_CHECK(!kept || kept->count() == in.count(), "encode: got a residual of ", kept->count(),
               " elements for an array of ", in.count());
  PYCOLL_CHECK(to.buffer().bytes() >= self.most_bytes(in.count()), "encode: got ", to.buffer().bytes(),
               " bytes for the wire, wanted ", self.most_bytes(in.count()));
  const py::gil_scoped_release unlocked;
  return self.encode(in.span(), kept ? kept->data() : nullptr, {step, stream, index}, to.buffer().span());
}

template <auto decode>
void decode_with(Object out, Object wire) {
  const Floats to(out, "decode", "out", Access::write);
  const Borrowed from(wire, "decode", Access::read);
  const py::gil_scoped_release unlocked;
  decode(to.span(), from.buffer().span(), "given to decode");
}

// Sets the feedback's rule. No operation may be using the feedback.
void set_rule(PyFeedback& self, float bound, float feed) {
  self.state.rule = {bound, feed};
}

py::dict report(const PyFeedback& self) {
  const codec::Report& r = self.state.report;
  py::dict result;
  result["encode_seconds"] = r.encode;
  result["wire_seconds"] = r.wire;
  result["decode_seconds"] = r.decode;
  result["wire_bytes"] = r.wire_bytes;
  result["sent"] = r.sent;
  result["kept"] = r.kept;
  result["dense_payloads"] = r.dense_payloads;
  return result;
}

}  // namespace

PyFeedback::PyFeedback(const py::object& residual) {
  if (residual.is_none()) return;
  array.emplace(residual, "Feedback", Access::write);
  const Buffer& memory = array->buffer();
  PYCOLL_CHECK(memory.dtype == DType::f32 || memory.dtype == DType::bf16, "Feedback: got a residual of ",
               name_of(memory.dtype), ", wanted f32 or bf16");
  state.residual = memory;
  if (memory.device.is_host()) return;
  const OnDevice on(memory.device);
  if (device_runtime().captured(*array->stream())) return;
  made = std::make_shared<DeviceEvent>();
  made->record(*array->stream());
}

void bind_codec(py::module_& m) {
  py::class_<Codec, std::shared_ptr<Codec>>(m, "Encoder", "The native implementation of a codec of pycoll.codec.")
      .def_static("blocks", &blocks, py::arg("format"), py::arg("block"), py::arg("stochastic"), py::arg("seed"))
      .def_static("topk", &topk, py::arg("ratio"), py::arg("k"), py::arg("exact"), py::arg("format"))
      .def_static("tiles", &tiles, py::arg("ratio"), py::arg("k"), py::arg("tile"), py::arg("width"))
      .def_static("int2", &int2, py::arg("block"))
      .def_static("elias", &elias, py::arg("bits"))
      .def_static("randomk", &randomk, py::arg("ratio"), py::arg("k"), py::arg("seed"))
      .def_static("shared_scale", &shared_scale, py::arg("bits"), py::arg("block"))
      .def("describe", &Codec::describe)
      .def("most_bytes", &Codec::most_bytes, py::arg("count"),
           "Returns the maximum encoded size of `count` elements, in bytes.")
      .def("encode", &encode, py::arg("x"), py::arg("wire"), py::arg("residual") = py::none(), py::arg("step") = 0,
           py::arg("stream") = 0, py::arg("index") = 0,
           "Writes header and payload into `wire` and returns their size in bytes.");
  m.def("decode_into", &decode_with<codec::decode_into>, py::arg("out"), py::arg("wire"));
  m.def("decode_add", &decode_with<codec::decode_add>, py::arg("acc"), py::arg("wire"));
  py::class_<PyFeedback>(m, "Feedback")
      .def(py::init<const py::object&>(), py::arg("residual") = py::none())
      .def("_set_rule", &set_rule, py::arg("bound"), py::arg("feed"))
      .def_property_readonly("report", &report, "This rank's report on the last operation.");
}

}  // namespace pycoll::bind
