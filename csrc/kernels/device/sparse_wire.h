// Sparse wires as sequences of kernels, for whatever machine runs them (select.h): chosen entries, what is written of
// them, and the header. Nothing waits for the host, which may not know how many entries there are.
#pragma once
#include "kernels/device/checksum_body.h"
#include "kernels/device/random_body.h"
#include "kernels/device/select.h"
#include "kernels/device/sparse_body.h"

namespace pycoll::kernels::device {
namespace {

// An encoder's input, in or in + residual, and its destination. The headers' bytes and parameter are filled in later.
struct Wire {
  Floats in;
  float* residual;  // or null
  ValueFormat format;
  Header sparse, dense;
  std::byte* data;

  std::byte* payload() const { return data + sizeof(Header); }
  uint64_t dense_bytes() const { return in.count * sizeof(float); }
};

// Returns the fewest entries, up to k, at which a sparse payload is longer than the array, or k + 1.
inline uint64_t dense_from(uint64_t count, uint64_t k, ValueFormat format) {
  uint64_t begin = 0, end = k + 1;
  while (begin < end) {
    const uint64_t middle = begin + (end - begin) / 2;
    const SparseLayout layout(count, middle, format);
    if (layout.bytes > layout.dense_bytes()) {
      end = middle;
    } else {
      begin = middle + 1;
    }
  }
  return begin;
}

// The second kernel of a selection (select.h), with further phases that write the wire of its entries.
struct EmitWire {
  static constexpr uint32_t kResidentBlocks = 3;  // On sm_75, ptxas would spill to fit a fourth.
  TopkJob job;
  uint64_t dense_from;
  ValueFormat format;
  Header sparse, dense;
  uint32_t* wire;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    Phases<C> phases(on, &job.work->phases[1]);
    if (!job.settled()) narrow_down(phases, job);

    const SelectedEntries chosen{job.settled() ? job.candidates : job.out, &job.work->entries, dense_from,
                                 job.residual.data};
    uint32_t* const payload = wire + Header::kWords;
    if (chosen.dense()) {
      phases.run(phases.parts_for(job.in.count),
                 [&](Part<C>& part) { share(part, job.in.count, [&](uint64_t i) { payload[i] = 0; }); });
    }
    // There is a part for each tile of values, and at least one, for the header.
    const uint32_t entries = *chosen.entries, tiles = (entries + kTile - 1) / kTile;
    const uint32_t places = phases.parts_for(entries + (job.in.count >> SparseLayout::kLogBlock) + 1);
    phases.run(tiles > places ? tiles : places, [&](Part<C>& part) PYCOLL_IN_PLACE { pack(part, chosen); });

    const Header header = header_of(chosen);
    phases.run(phases.parts_for(header.bytes() / 16 + 1),
               [&](Part<C>& part) { Seal<HostHeader>{wire, {header}}(part); });
  }

 private:
  // Writes the payload, and clears the header for Seal.
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void pack(C& on, const SelectedEntries& chosen) const {
    if (on.block() == 0 && on.thread() < Header::kWords) wire[on.thread()] = 0;
    auto* const payload = reinterpret_cast<std::byte*>(wire + Header::kWords);
    if (on.block() * kTile < *chosen.entries) {
      std::byte* const values = payload + SparseLayout(job.in.count, 0, format).values;
      with_values(format, [&](auto constant) { PackValues<decltype(constant)::value>{chosen, values}(on); });
    }
    PackPlaces{chosen, job.in.count, format, payload}(on);
  }

  PYCOLL_DEVICE PYCOLL_IN_PLACE Header header_of(const SelectedEntries& chosen) const {
    const SparseLayout layout(job.in.count, *chosen.entries, format);
    Header header = chosen.dense() ? dense : sparse;
    header.describe(chosen.dense() ? layout.dense_bytes() : layout.bytes,
                    chosen.dense() ? 0 : uint32_t(layout.entries));
    return header;
  }
};

// The offsets of an encoder's scratch memory: the selection's workspace, the chosen entries, and their number.
struct WireLayout {
  size_t index, value, entries, bytes;
  constexpr WireLayout(size_t choosing, size_t k)
      : index(round_up(choosing, 16)),
        value(index + (k + 3) / 4 * 16),
        entries(value + (k + 3) / 4 * 16),
        bytes(entries + 16) {}
  Entries at(std::byte* scratch) const {
    return {reinterpret_cast<uint32_t*>(scratch + index), reinterpret_cast<float*>(scratch + value)};
  }
};

inline WireLayout topk_wire_layout(size_t count, size_t k) {
  return {TopkLayout(count, k).bytes, k};
}

// Encodes the k largest elements, exactly or nearly. `scratch` has topk_wire_layout().bytes, aligned to 16; k <=
// in.count.
template <class Machine>
void encode_topk(Machine& machine, const Wire& wire, size_t k, Choice choice, std::byte* scratch) {
  const Entries out = topk_wire_layout(wire.in.count, k).at(scratch);
  const auto [job, blocks] =
      begin_selection(machine, {wire.in, wire.residual, k, nullptr, out, nullptr, choice}, scratch);
  machine.run(blocks, EmitWire{job, dense_from(wire.in.count, k, wire.format), wire.format, wire.sparse, wire.dense,
                               reinterpret_cast<uint32_t*>(wire.data)});
}

// Sends one element of each stratum. `scratch` has WireLayout(0, sample.k).bytes, aligned to 16.
template <class Machine>
void encode_random(Machine& machine, const Wire& wire, const StratifiedSample& sample, std::byte* scratch) {
  const WireLayout layout(0, sample.k);
  const uint64_t bytes = StratifiedSample::kHeadBytes + values_bytes(wire.format, sample.k);
  const bool dense = bytes > wire.dense_bytes();
  auto* const entries = reinterpret_cast<uint32_t*>(scratch + layout.entries);
  const SelectedEntries chosen{layout.at(scratch), entries, dense ? 0 : sample.k + 1, wire.residual};
  if (wire.residual) {
    const Accumulate accumulate{{wire.in, {wire.residual, wire.in.count}}};
    machine.run(accumulate.blocks(), accumulate);
  }
  auto* const head = dense ? nullptr : reinterpret_cast<uint32_t*>(wire.payload());
  machine.run(blocks_for(machine, sample.k / 4), Draw{sample, wire.in.data, wire.residual, chosen.from, entries, head});
  Header header = dense ? wire.dense : wire.sparse;
  if (dense) {
    machine.zero(wire.payload(), wire.dense_bytes());
    machine.run(blocks_for(machine, sample.k), PackPlaces{chosen, wire.in.count, wire.format, wire.payload()});
    header.describe(wire.dense_bytes(), 0);
  } else {
    std::byte* const values = wire.payload() + StratifiedSample::kHeadBytes;
    with_values(wire.format, [&](auto constant) {
      machine.run((sample.k + kTile - 1) / kTile, PackValues<constant()>{chosen, values});
    });
    header.describe(bytes, uint32_t(sample.k));
  }
  seal(machine, wire.data, header.bytes(), HostHeader{header});
}

// --- Decoding of a payload that has been checked.

template <class Sink, class Machine>
void decode_sparse(Machine& machine, Floats out, const SparsePayload& from) {
  if constexpr (std::is_same_v<Sink, Into>)
    machine.zero(reinterpret_cast<std::byte*>(out.data), out.count * sizeof(float));
  machine.run(from.layout.blocks, Unpack<Sink>{from, out.data});
}

template <class Sink, class Machine>
void decode_random(Machine& machine, const DecodeRandomK<Sink>& from) {
  if constexpr (std::is_same_v<Sink, Into>)
    machine.zero(reinterpret_cast<std::byte*>(from.out), from.count * sizeof(float));
  machine.run(blocks_for(machine, from.k / 4), from);
}

}  // namespace
}  // namespace pycoll::kernels::device
