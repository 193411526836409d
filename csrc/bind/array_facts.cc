#include "bind/array_facts.h"

#include <cstring>
#include <unordered_map>

#include "core/error.h"

namespace pycoll::bind {

std::string type_of(py::handle x) {
  return py::str(py::type::handle_of(x).attr("__name__"));
}

static std::optional<DType> integer(size_t bytes, bool is_signed) {
  switch (bytes) {
    case 1: return is_signed ? DType::i8 : DType::u8;
    case 2: return is_signed ? DType::i16 : DType::u16;
    case 4: return is_signed ? DType::i32 : DType::u32;
    case 8: return is_signed ? DType::i64 : DType::u64;
    default: return {};
  }
}

std::optional<DType> from_format(const char* format, size_t bytes) {
  if (!std::strcmp(format, "Zf")) return DType::c64;
  if (!std::strcmp(format, "Zd")) return DType::c128;
  if (!format[0] || format[1]) return {};
  switch (format[0]) {
    case 'e': return DType::f16;
    case 'f': return DType::f32;
    case 'd': return DType::f64;
    case '?': return DType::boolean;
    case 'b':
    case 'h':
    case 'i':
    case 'l':
    case 'q':
    case 'n': return integer(bytes, true);
    case 'c':
    case 'B':
    case 'H':
    case 'I':
    case 'L':
    case 'Q':
    case 'N': return integer(bytes, false);
    default: return {};
  }
}

std::optional<DType> from_dlpack_type(uint8_t code, uint8_t bits) {
  switch (code) {
    case 0: return integer(bits / 8, true);
    case 1: return integer(bits / 8, false);
    case 2:
      return bits == 16 ? DType::f16 : bits == 32 ? DType::f32 : bits == 64 ? std::optional(DType::f64) : std::nullopt;
    case 4: return bits == 16 ? std::optional(DType::bf16) : std::nullopt;
    case 5: return bits == 64 ? DType::c64 : bits == 128 ? std::optional(DType::c128) : std::nullopt;
    case 6: return DType::boolean;
    default: return {};
  }
}

std::optional<DType> from_name(const std::string& name) {
  static const std::unordered_map<std::string, DType> names = {
      {"float16", DType::f16},  {"bfloat16", DType::bf16}, {"float32", DType::f32},    {"float64", DType::f64},
      {"int8", DType::i8},      {"int16", DType::i16},     {"int32", DType::i32},      {"int64", DType::i64},
      {"uint8", DType::u8},     {"uint16", DType::u16},    {"uint32", DType::u32},     {"uint64", DType::u64},
      {"bool", DType::boolean}, {"complex64", DType::c64}, {"complex128", DType::c128}};
  const auto found = names.find(name);
  return found == names.end() ? std::nullopt : std::optional(found->second);
}

std::optional<DType> moved_as(const std::string& name) {
  if (name == "bits16") return DType::u16;
  if (name == "complex32") return DType::u32;
  for (const char* family : {"float8_", "float6_", "float4_", "bits", "int", "uint"})  // int4 also takes a byte.
    if (name.starts_with(family)) return DType::u8;
  return {};
}

void refuse_dtype(const char* operation, py::handle x, const std::string& got) {
  throw InvalidArgument(
      concat(operation, ": got a ", type_of(x), " of ", got,
             ", wanted float16, bfloat16, float32, float64, int8-64, uint8-64, bool, complex64 or complex128"));
}

void want_contiguous(bool contiguous, const char* operation, py::handle x) {
  PYCOLL_CHECK(contiguous, operation, ": got a non-contiguous ", type_of(x),
               ", wanted C-contiguous memory (make it with ", "numpy.ascontiguousarray or .contiguous())");
}

std::optional<DType> from_typestr(const std::string& typestr) {
  if (typestr.size() < 3 || (typestr[0] == '>' && typestr[2] != '1')) return {};
  const size_t bytes = size_t(std::atoi(typestr.c_str() + 2));
  switch (typestr[1]) {
    case 'f': return from_dlpack_type(2, uint8_t(8 * bytes));
    case 'c': return from_dlpack_type(5, uint8_t(8 * bytes));
    case 'i': return integer(bytes, true);
    case 'u': return integer(bytes, false);
    case 'b': return DType::boolean;
    default: return {};
  }
}

}  // namespace pycoll::bind
