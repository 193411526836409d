// DLPack's C structures (https://dmlc.github.io/dlpack/latest/c_api.html).
#pragma once
#include <cstddef>
#include <cstdint>

namespace pycoll::bind {

struct DLTensor {
  static constexpr int kCpu = 1, kCuda = 2;

  void* data;
  struct {
    int32_t type, id;
  } device;
  int32_t ndim;
  struct {
    uint8_t code, bits;
    uint16_t lanes;
  } dtype;
  int64_t* shape;
  int64_t* strides;
  uint64_t byte_offset;

  std::byte* first() const { return static_cast<std::byte*>(data) + byte_offset; }
  size_t count() const {
    size_t all = 1;
    for (int axis = 0; axis < ndim; ++axis) all *= size_t(shape[axis]);
    return all;
  }
  bool contiguous() const {
    int64_t step = 1;
    for (int axis = ndim; strides && axis-- > 0; step *= shape[axis])
      if (shape[axis] > 1 && strides[axis] != step) return count() == 0;
    return true;
  }
};

struct DLManagedTensor {
  DLTensor tensor;
  void* context;
  void (*deleter)(DLManagedTensor*);
};

// What a class offers as __dlpack_c_exchange_api__, in major version 1.
struct DLPackExchange {
  uint32_t major, minor;
  const DLPackExchange* older;
  void *allocate, *export_managed, *import_managed;
  // Describes an array, and returns 0 or sets Python's error. It may be null. The description is valid until the array
  // is changed.
  int (*describe)(void* array, DLTensor* out);
};

}  // namespace pycoll::bind
