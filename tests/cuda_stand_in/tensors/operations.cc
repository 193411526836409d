// Every operation of torch on CUDA tensors, by the one of its CPU tensors.
//
// It is computed at the call, when the current stream has come so far, and what it writes is there once the stream has
// come to it. So whoever reads a result on another stream without waiting reads what was there before.
#include <ATen/EmptyTensor.h>
#include <ATen/core/List.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/empty_strided.h>
#include <torch/library.h>

#include <chrono>
#include <optional>
#include <thread>
#include <vector>

#include "host_view.h"
#include "memory.h"

namespace stand_in_tensors {
namespace {

class Operation {
 public:
  Operation(const c10::OperatorHandle& what, torch::jit::Stack& stack)
      : what_(what), stack_(stack), arguments_(what.schema().arguments()), first_(stack.size() - arguments_.size()) {}

  void run() {
    for (size_t i = 0; i < arguments_.size(); ++i) find_device(stack_[first_ + i]);
    TORCH_CHECK(device_, what_.schema().operator_name(), ": no CUDA tensor and no device among its arguments");
    const OnDevice on(*device_);
    stream_ = current_stream(*device_);
    for (size_t i = 0; i < arguments_.size(); ++i) {
      const auto* const alias = arguments_[i].alias_info();
      bring(stack_[first_ + i], alias && alias->isWrite());
    }
    what_.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack_);
    for (const auto& [x, host] : written_) {
      if (x.sizes() != host.sizes()) reshape(x, host.sizes(), host.strides());
      write(x, host, stream_);
    }
    for (size_t i = stack_.size() - what_.schema().returns().size(); i < stack_.size(); ++i) take(stack_[i]);
  }

 private:
  struct Pair {
    at::Tensor x, host;
  };

  template <class Visit>
  static void each_tensor(const c10::IValue& value, Visit visit) {
    if (value.isTensor()) {
      visit(value.toTensor());
    } else if (value.isTensorList()) {
      for (const at::Tensor& x : value.toTensorVector()) visit(x);
    } else if (value.isOptionalTensorList()) {
      for (const std::optional<at::Tensor>& x : value.toOptionalTensorVector())
        if (x) visit(*x);
    }
  }

  void find_device(const c10::IValue& value) {
    each_tensor(value, [&](const at::Tensor& x) {
      if (!x.defined() || !x.is_cuda()) return;
      if (!device_) device_ = x.device().index();
      TORCH_CHECK(*device_ == x.device().index(),
                  "Expected all tensors to be on the same device, but found cuda:", *device_, " and ", x.device(), " (",
                  what_.schema().operator_name(), ")");
    });
    if (value.isDevice() && !device_) device_ = device_at(value.toDevice().index());
  }

  at::Tensor bring(const at::Tensor& x, bool writes, bool may_be_host) {
    if (!x.defined()) return x;
    if (!x.is_cuda()) {
      TORCH_CHECK(may_be_host || x.dim() == 0,
                  "Expected all tensors to be on the same device, but found cuda:", *device_, " and cpu (",
                  what_.schema().operator_name(), ")");
      return x;
    }
    return (writes ? written_ : read_).emplace_back(x, on_host(x, stream_)).host;
  }

  void bring(c10::IValue& value, bool writes) {
    if (value.isTensor()) {
      value = bring(value.toTensor(), writes, false);
    } else if (value.isTensorList()) {
      c10::List<at::Tensor> all;
      for (const at::Tensor& x : value.toTensorVector()) all.push_back(bring(x, writes, false));
      value = all;
    } else if (value.isOptionalTensorList()) {  // indices, which may be the host's
      c10::List<std::optional<at::Tensor>> all;
      for (const std::optional<at::Tensor>& x : value.toOptionalTensorVector())
        all.push_back(x ? std::optional(bring(*x, writes, true)) : std::nullopt);
      value = all;
    } else if (value.isDevice()) {
      value = c10::Device(c10::kCPU);
    }
  }

  // A result, on the device.
  at::Tensor take(const at::Tensor& host) {
    if (!host.defined()) return host;
    for (const auto& [x, copy] : written_)
      if (copy.is_same(host)) return x;
    for (const auto& [x, seen] : read_)
      if (host.storage().is_alias_of(seen.storage())) return view(x, seen, host);
    const at::Tensor x = empty_strided(host.sizes(), host.strides(), host.scalar_type(), *device_);
    write(x, host, stream_);
    return x;
  }

  // Of x, as `part` is one of `whole`.
  static at::Tensor view(const at::Tensor& x, const at::Tensor& whole, const at::Tensor& part) {
    const auto behind =
        static_cast<const char*>(part.const_data_ptr()) - static_cast<const char*>(whole.const_data_ptr());
    const int64_t offset = x.storage_offset() * x.element_size() + (part.numel() ? behind : 0);
    auto seen = at::detail::make_tensor<at::TensorImpl>(c10::TensorImpl::VIEW, c10::Storage(x.storage()), x.key_set(),
                                                        part.dtype());
    seen.unsafeGetTensorImpl()->set_storage_offset(offset / int64_t(part.element_size()));
    seen.unsafeGetTensorImpl()->set_sizes_and_strides(part.sizes(), part.strides());
    return seen;
  }

  void take(c10::IValue& value) {
    if (value.isTensor()) {
      value = take(value.toTensor());
    } else if (value.isTensorList()) {
      c10::List<at::Tensor> all;
      for (const at::Tensor& host : value.toTensorVector()) all.push_back(take(host));
      value = all;
    }
  }

  const c10::OperatorHandle& what_;
  torch::jit::Stack& stack_;
  const std::vector<c10::Argument>& arguments_;
  const size_t first_;
  std::optional<int> device_;
  cudaStream_t stream_ = nullptr;
  std::vector<Pair> read_, written_;
};

void by_the_host(const c10::OperatorHandle& what, torch::jit::Stack* stack) {
  Operation(what, *stack).run();
}

at::Tensor empty(at::IntArrayRef sizes, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                 std::optional<at::Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  const OnDevice on(device_at(device ? device->index() : c10::DeviceIndex(-1)));
  return at::Tensor(at::detail::empty_generic(sizes, allocator(), c10::DispatchKeySet(c10::DispatchKey::CUDA),
                                              c10::dtype_or_default(dtype), format));
}

at::Tensor empty_with_strides(at::IntArrayRef sizes, at::IntArrayRef strides, std::optional<at::ScalarType> dtype,
                              std::optional<at::Layout>, std::optional<at::Device> device, std::optional<bool>) {
  return empty_strided(sizes, strides, c10::dtype_or_default(dtype),
                       device_at(device ? device->index() : c10::DeviceIndex(-1)));
}

std::vector<int64_t> strides_of(at::IntArrayRef sizes, std::optional<at::MemoryFormat> format) {
  return at::detail::empty_meta(sizes, at::kByte, format).strides().vec();
}

const at::Tensor& resize_tensor(const at::Tensor& x, at::IntArrayRef sizes, std::optional<at::MemoryFormat> format) {
  reshape(x, sizes, strides_of(sizes, format));
  return x;
}

at::Tensor& set_storage(at::Tensor& x, at::Storage storage, int64_t offset, at::IntArrayRef sizes,
                        at::IntArrayRef strides) {
  x.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(storage));
  x.unsafeGetTensorImpl()->set_storage_offset(offset);
  reshape(x, sizes, strides.size() == sizes.size() ? strides : strides_of(sizes, {}));
  return x;
}

at::Tensor& set_whole_storage(at::Tensor& x, at::Storage storage) {
  const auto count = int64_t(storage.nbytes()) / int64_t(x.element_size());
  return set_storage(x, std::move(storage), 0, {count}, {});
}

at::Tensor& set_tensor(at::Tensor& x, const at::Tensor& source) {
  return set_storage(x, source.storage(), source.storage_offset(), source.sizes(), source.strides());
}

// Memory of the host that is not pinned is read, or written, before the call returns.
at::Tensor& copy(at::Tensor& to, const at::Tensor& from, bool non_blocking) {
  if (!to.defined() || to.is_same(from) || !to.numel()) return to;
  const at::Tensor source = from.expand_as(to);
  const int device = to.is_cuda() ? to.device().index() : from.device().index();
  const OnDevice on(device);
  const cudaStream_t stream = current_stream(device);
  const bool same =
      source.scalar_type() == to.scalar_type() && source.strides() == to.strides() && to.is_non_overlapping_and_dense();
  if (same && to.is_cuda() && from.device() == to.device()) {
    CUDA_CALL(
        cudaMemcpyAsync(to.mutable_data_ptr(), source.const_data_ptr(), to.nbytes(), cudaMemcpyDeviceToDevice, stream));
    return to;
  }
  const at::Tensor& host = to.is_cuda() ? from : to;
  const bool late = non_blocking && same && !host.is_cuda() && is_pinned(host.const_data_ptr());
  if (!to.is_cuda()) {
    if (late)
      read_late(to, source, stream);
    else
      to.copy_(on_host(source, stream));
    return to;
  }
  at::Tensor values = source;
  if (source.is_cuda()) {
    const OnDevice of_source(from.device().index());
    values = on_host(source, current_stream(from.device().index()));
  }
  if (!late) {
    const at::Tensor converted = at::empty_strided(to.sizes(), to.strides(), values.options().dtype(to.scalar_type()));
    values = converted.copy_(values);
  }
  write(to, values, stream);
  if (!non_blocking && !from.is_cuda()) CUDA_CALL(cudaStreamSynchronize(stream));
  return to;
}

void record_stream(at::Tensor& x, at::Stream stream) {
  use_on(x.storage().data_ptr(), stream);
}

// What torch.UntypedStorage.resize_ would call; x is of the storage.
void resize_storage(const at::Tensor& x, int64_t bytes) {
  resize(x.storage(), size_t(bytes));
}
// What torch.cuda._sleep does: the stream's next work waits. A cycle takes a nanosecond.
void sleep(int64_t cycles) {
  const auto wait = [](void* cycles) {
    std::this_thread::sleep_for(std::chrono::nanoseconds(reinterpret_cast<intptr_t>(cycles)));
  };
  CUDA_CALL(cudaLaunchHostFunc(current_stream(device_at(-1)), wait, reinterpret_cast<void*>(cycles)));
}
TORCH_LIBRARY(stand_in, m) {
  m.def("sleep(int cycles) -> ()", sleep);
  m.def("resize_storage(Tensor x, int bytes) -> ()", resize_storage);
}

struct Silence final : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

// Replaces the kernels of a build with CUDA, too. Operations without a kernel for either device are made of others.
const std::vector<c10::RegistrationHandleRAII> by_the_cpu = [] {
  Silence silence;
  const c10::WarningUtils::WarningHandlerGuard guard(&silence);  // torch warns of the first kernel that is replaced.
  auto& dispatcher = c10::Dispatcher::singleton();
  std::vector<c10::RegistrationHandleRAII> kept;
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    const auto operation = dispatcher.findOp(name);
    if (name.getNamespace() != "aten" || !operation ||
        !(operation->hasKernelForDispatchKey(c10::DispatchKey::CPU) ||
          operation->hasKernelForDispatchKey(c10::DispatchKey::CUDA)))
      continue;
    auto kernel = c10::KernelFunction::makeFromBoxedFunction<&by_the_host>();
    kept.push_back(
        dispatcher.registerImpl(name, c10::DispatchKey::CUDA, std::move(kernel), std::nullopt, nullptr, "stand-in"));
  }
  return kept;
}();

TORCH_LIBRARY_IMPL(aten, CUDA, m) {
  Silence silence;
  const c10::WarningUtils::WarningHandlerGuard guard(&silence);
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_with_strides);
  m.impl("as_strided", at::native::as_strided_tensorimpl);
  m.impl("resize_", resize_tensor);
  m.impl("set_.source_Storage_storage_offset", set_storage);
  m.impl("set_.source_Storage", set_whole_storage);
  m.impl("set_.source_Tensor", set_tensor);
  m.impl("copy_", copy);
  m.impl("record_stream", record_stream);
}

}  // namespace
}  // namespace stand_in_tensors
