// Launches the bodies of device/entry_list_body.h and device/sparse_allreduce_body.h.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include "core/error.h"
#include "kernels/device/batch.h"
#include "kernels/device/chunks_cuda.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/select.h"
#include "kernels/device/sparse_allreduce_body.h"

namespace pycoll::kernels::cuda {
namespace {

using device::Batch, device::blocks_for, device::EntryList, device::Machine;

device::Floats floats_of(ConstBuffer x) {
  return {reinterpret_cast<float*>(const_cast<std::byte*>(x.data)), x.count};
}
float* residual_of(const Chunk& chunk, float* residual) {
  return residual ? residual + chunk.begin : nullptr;
}

// What top-k and random-k have in common.
template <class Interface>
class ListCodec : public Interface {
 public:
  explicit ListCodec(Stream stream) : machine_(stream) {}

  size_t payload_bytes(const Chunk& chunk) const override { return EntryList{chunk}.bytes(); }
  void sum(const ChunkCodec::Sum& what, const Chunks& from) override {
    const device::SumLists body{from,    floats_of(what.own).data, what.residual,
                                nullptr, floats_of(what.out),      what.divisor};
    machine_.run(body.blocks(), body);
  }
  void decode(Buffer out, const Chunks& from) override {
    Batch<device::PutList> batch;
    for (const Chunk& chunk : from) batch.add(blocks_for(machine_, chunk.entries), {{chunk}, floats_of(out).data});
    machine_.zero(out.data, out.bytes());
    batch.launch(machine_);
  }

 protected:
  void drop_non_finite(float* residual, const Chunks& chunks, const uint32_t* only_if = nullptr) {
    if (!residual) return;
    Batch<device::DropNonFinite> batch;
    for (const Chunk& chunk : chunks)
      batch.add(blocks_for(machine_, chunk.count), {residual + chunk.begin, chunk.count, only_if});
    batch.launch(machine_);
  }

  Machine machine_;
};

class RandomCodec final : public ListCodec<ChunkCodec> {
 public:
  RandomCodec(uint64_t seed, Stream stream) : ListCodec(stream), seed_(seed) {}

  void encode(const Encoding& what, const Chunks& to) override {
    Batch<device::Accumulate> accumulate;
    Batch<device::Draw> draw;
    for (const Chunk& chunk : to) {
      const device::Floats in = floats_of(what.in[{chunk.begin, chunk.count}]);
      float* const residual = residual_of(chunk, what.residual);
      if (const device::Accumulate body{{in, {residual, in.count}}}; residual) accumulate.add(body.blocks(), body);
      const EntryList list{chunk};
      const StratifiedSample sample{seed_, what.step, chunk.count, chunk.entries};
      draw.add(blocks_for(machine_, chunk.entries / 4),
               {sample, in.data, residual, list.entries(), list.head(), nullptr});
    }
    accumulate.launch(machine_);
    draw.launch(machine_);
    drop_non_finite(what.residual, to);
  }

 private:
  const uint64_t seed_;
};

// A machine for begin_selection() that batches its kernel. The caller has cleared the memory of all selections at once.
struct BatchingMachine {
  uint32_t blocks;
  Batch<device::Collect> batch{};

  uint32_t fill() const { return blocks; }
  void zero(std::byte*, size_t) {}
  void run(uint64_t grid, const device::Collect& body) { batch.add(grid, body); }
};

size_t selection_bytes(const Chunk& chunk) {
  PYCOLL_CHECK(chunk.count < 1u << 31, "cuda: top-k of ", chunk.count, " elements, wanted fewer than 2^31");
  return round_up(device::TopkLayout(chunk.count, chunk.entries).bytes, 16);
}

class TopkCodec final : public ListCodec<TopkChunkCodec> {
 public:
  TopkCodec(Choice choice, ValueFormat format, Scratch& scratch, Stream stream)
      : ListCodec(stream), choice_(choice), format_(format), scratch_(scratch) {}

  void encode(const Encoding& what, const Chunks& to) override {
    if (to.size == 0) return;
    size_t bytes = 0;
    for (const Chunk& chunk : to) bytes += selection_bytes(chunk);
    select_chunks(what.in, what.residual, {choice_}, to, zeros(bytes));
    Batch<device::RoundList> rounding;
    for (const Chunk& chunk : to) round(rounding, {{chunk}, residual_of(chunk, what.residual), nullptr, 1, format_});
    rounding.launch(machine_);
    drop_non_finite(what.residual, to);
  }

  void select(ConstBuffer in, float* residual, std::byte* threshold, const Chunk& to) override {
    const Workspace memory = workspace(to);
    select_nonzero(in, residual, {choice_, reinterpret_cast<device::TopkKept*>(threshold)}, memory);
    drop_non_finite(residual, {{to}, 1}, &memory.compaction.state->non_finite);
  }

  void reduce(const Reduction& what, const Chunks& selections, const Chunk& to) override {
    const Workspace memory = workspace(to);
    const uint32_t* const own = memory.bounds + what.rank;
    const device::Floats sums = floats_of(what.sums);
    machine_.run(1, device::BalanceLists{selections, memory.bounds});
    // The sender and the owner of a part round it alike: one for its residual, the other for its sum.
    Batch<device::RoundList> sent, received, result;
    for (int peer = 0; peer < int(selections.size); ++peer) {
      if (peer == what.rank) continue;
      if (what.residual) round(sent, {{selections.of[what.rank]}, what.residual, memory.bounds + peer, 1, format_});
      round(received, {{selections.of[peer]}, nullptr, own, 1, format_});
    }
    sent.launch(machine_);
    received.launch(machine_);
    const device::SumLists add{selections, nullptr, nullptr, own, sums, 1};
    machine_.run(add.blocks(), add);
    select_nonzero(what.sums, nullptr, {Choice::exact}, memory);
    machine_.run(blocks_for(machine_, to.entries), device::TakeSums{{to}, sums.data, what.divisor});
    if (what.residual) machine_.run(blocks_for(machine_, sums.count), device::KeepSums{sums.data, own, what.residual});
    round(result, {{to}, what.residual, own, float(what.divisor), format_});
    result.launch(machine_);
  }

 private:
  struct Method {
    Choice choice;
    device::TopkKept* kept = nullptr;  // only for a single chunk
  };
  // The cleared memory of select() or reduce().
  struct Workspace {
    std::byte* selection;
    device::DropZeros compaction;
    uint32_t* bounds;
  };

  std::byte* zeros(size_t bytes) {
    std::byte* const memory = scratch_.get(bytes).data();
    machine_.zero(memory, bytes);
    return memory;
  }
  Workspace workspace(const Chunk& to) {
    device::DropZeros compaction{{to}, {to}, nullptr, nullptr};
    const size_t list = selection_bytes(to), status = list + payload_bytes(to);
    const size_t state = status + compaction.blocks() * sizeof(uint64_t), bounds = state + sizeof *compaction.state;
    std::byte* const memory = zeros(bounds + (Chunks::kMost + 1) * sizeof(uint32_t));
    compaction.from.chunk.payload = memory + list;
    compaction.status = reinterpret_cast<uint64_t*>(memory + status);
    compaction.state = reinterpret_cast<device::DropZeros::State*>(memory + state);
    return {memory, compaction, reinterpret_cast<uint32_t*>(memory + bounds)};
  }

  void select_chunks(ConstBuffer in, float* residual, Method method, const Chunks& to, std::byte* memory) {
    BatchingMachine collect{std::max(machine_.fill() / uint32_t(to.size), 1u)};
    Batch<device::Emit> emit;
    for (const Chunk& chunk : to) {
      const EntryList list{chunk};
      const device::Selection what{floats_of(in[{chunk.begin, chunk.count}]),
                                   residual_of(chunk, residual),
                                   chunk.entries,
                                   method.kept,
                                   list.entries(),
                                   list.head(),
                                   method.choice};
      const auto [job, blocks] = device::begin_selection(collect, what, memory);
      emit.add(blocks, {job, what.entries});
      memory += selection_bytes(chunk);
    }
    collect.batch.launch(machine_);
    emit.launch(machine_);
  }
  void select_nonzero(ConstBuffer in, float* residual, Method method, const Workspace& memory) {
    select_chunks(in, residual, method, {{memory.compaction.from.chunk}, 1}, memory.selection);
    machine_.run(memory.compaction.blocks(), memory.compaction);
  }
  void round(Batch<device::RoundList>& batch, const device::RoundList& body) {
    if (format_ != ValueFormat::f32) batch.add(blocks_for(machine_, body.list.chunk.entries / 8), body);
  }

  const Choice choice_;
  const ValueFormat format_;
  Scratch& scratch_;
};

}  // namespace

std::unique_ptr<TopkChunkCodec> topk_chunk_codec(Choice choice, ValueFormat format, Scratch& scratch, Stream stream) {
  return std::make_unique<TopkCodec>(choice, format, scratch, stream);
}

std::unique_ptr<ChunkCodec> random_chunk_codec(uint64_t seed, Stream stream) {
  return std::make_unique<RandomCodec>(seed, stream);
}

}  // namespace pycoll::kernels::cuda
