// Bodies are device/entries_body.h's, which the tests run on the CPU. Compiled with -fmad=false.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include "kernels/device/entries_cuda.h"

#include <cuda_runtime_api.h>

#include "kernels/device/cuda_context.h"
#include "kernels/device/entries_body.h"

namespace pycoll::kernels::cuda {
namespace {

using device::Machine;

template <class Body>
void run(Machine& machine, uint64_t elements, const Body& body) {
  machine.run(device::blocks_for(machine, elements), body);
}

void zero(Machine& machine, Floats x) {
  machine.zero(reinterpret_cast<std::byte*>(x.data), x.count * sizeof(float));
}

StratifiedSample sample_of(const RandomEntries& chosen, size_t count) {
  return {chosen.seed, chosen.step, count, chosen.values.count};
}

}  // namespace

void put_entries(Floats x, Entries from, size_t entries, Stream stream) {
  Machine machine(stream);
  zero(machine, x);
  run(machine, entries, device::PutEntries{from, entries, x.data});
}

void add_entries(Floats x, Entries from, size_t entries, Stream stream) {
  Machine machine(stream);
  run(machine, entries, device::AddEntries{from, entries, x.data});
}

void drop_non_finite(Floats x, Stream stream) {
  Machine machine(stream);
  run(machine, x.count, device::DropNonFinite{x.data, x.count, nullptr});
}

void take_random(const RandomEntries& to, const float* in, size_t count, float* residual, Stream stream) {
  const Temporary word(sizeof(uint32_t), stream);
  auto* const poisoned = reinterpret_cast<uint32_t*>(word.data());
  Machine machine(stream);
  machine.zero(word.data(), sizeof(uint32_t));
  run(machine, count, device::FindNonFinite{in, count, poisoned});
  run(machine, to.values.count / 4, device::TakeRandom{sample_of(to, count), in, residual, to.values.data, poisoned});
  if (residual) run(machine, count, device::DropNonFinite{residual, count, poisoned});
}

void put_random(const RandomEntries& from, Floats out, Stream stream) {
  Machine machine(stream);
  zero(machine, out);
  run(machine, from.values.count / 4, device::PutRandom{sample_of(from, out.count), from.values.data, out.data});
}

}  // namespace pycoll::kernels::cuda
