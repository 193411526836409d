// The elements of largest magnitude on a device: the contracts of select_topk and select_near in topk.h.
//
// Two kernels of phases (phases.h). The first one:
// sample    twice, 11 bits each: a floor from topk_sample.h, unless an exact selection has kept one
// collect   one pass over the array: residual += in, entries that reach the floor become candidates and leave the
//           residual; as a rule at least k, and few more. A near selection ends here if they are as many as it promises
// The second one, which has only the phases that the number of candidates calls for:
// restore   if they were too few, or had no room: back into the residual
// refine    three times, 11, 10 and 10 bits: the k-th magnitude, of the candidates, or then of the whole array
// emit      what is above it, and the first of what is equal; candidates that are not wanted go back
//
// All decisions are made on the device, so nothing waits for the host. An exact selection's next floor lies below the
// k-th magnitude by a margin that adapts; a near one's depends on nothing but the input.
#pragma once
#include "kernels/device/compact.h"
#include "kernels/device/histogram.h"
#include "kernels/device/phases.h"
#include "kernels/device/share.h"
#include "kernels/element.h"
#include "kernels/topk.h"
#include "kernels/topk_sample.h"

namespace pycoll::kernels::device {

// The state kept between exact selections of one array; zero before the first.
struct TopkKept {
  uint32_t floor;   // least size of a candidate; 0: not known
  uint32_t margin;  // the floor's distance below the k-th size
};

// The working state of one selection; zero before it.
struct TopkWork {
  uint32_t floor;           // the floor found from the sample
  uint32_t candidates;      // elements that reached the floor, whether or not they had room
  uint32_t entries;         // the number selected
  uint32_t from_array;      // 1: candidates were too few or too many, and the whole array is searched
  uint32_t known;           // 1: the rule needs no histograms
  uint32_t prefix, wanted;  // the upper bits of the k-th size, and how many have them or are yet to be found
  Rule rule;
  uint32_t next;            // the next tile for collect
  uint32_t arrived[5];      // finished parts of refine and sample
  PhaseCounters phases[2];  // one for each kernel
  uint32_t bins[5][kBins];
};

struct TopkJob {
  Floats in, residual;  // residual.data may be null
  uint32_t fewest, k;   // enough for a near selection, and wanted; both at most in.count
  TopkSample sample;
  Entries out;  // room for k entries
  Entries candidates;
  uint32_t room;   // the capacity of `candidates`
  TopkKept* kept;  // or null
  TopkWork* work;
  uint64_t* status;  // two for each tile of the array, zero before

  PYCOLL_ANYWHERE uint32_t tiles() const { return uint32_t((in.count + kTile - 1) / kTile); }

  // These hold once the first kernel has ended.
  PYCOLL_DEVICE uint32_t collected() const { return work->candidates < room ? work->candidates : room; }
  // Whether the selected entries are exactly the candidates.
  PYCOLL_DEVICE bool settled() const { return k == 0 || (work->known && !work->from_array); }
  // Returns the values to select from: the candidates, or the whole array.
  PYCOLL_DEVICE Floats searched() const {
    if (!work->from_array) return {candidates.value, work->candidates};
    return {residual.data ? residual.data : in.data, in.count};
  }
};

// Finds the digit `level` (0, 1) of the sample's threshold, which becomes the floor.
template <class C>
PYCOLL_DEVICE void sample(C& on, const TopkJob& job, uint32_t level) {
  TopkWork& work = *job.work;
  constexpr uint32_t width = 11;
  static_assert(1u << width == kBins && TopkSample::kTruncated + 2 * width == 31);
  const Digit digit{work.prefix, TopkSample::kTruncated + (level == 0 ? width : 0), width};
  const uint32_t wanted = level == 0 ? uint32_t(job.sample.rank) : work.wanted;
  histogram(on, work.bins[3 + level], digit, job.sample.count, [&](uint64_t i) {
    const uint64_t at = job.sample[i];
    return job.residual.data ? canonical(job.in.data[at] + job.residual.data[at]) : job.in.data[at];
  });
  if (!last_block(on, &work.arrived[3 + level])) return;
  const Picked picked = pick(on, work.bins[3 + level], wanted);
  if (on.thread() != 0) return;
  const uint32_t upto = digit.upto(picked.digit);
  work.prefix = upto;
  work.wanted = wanted - picked.above;
  if (level == 1) work.floor = upto ? upto << TopkSample::kTruncated : 1;
}

// Returns the least size of a candidate, or 0 if none is wanted.
template <class C>
PYCOLL_DEVICE uint32_t find_floor(C& on, const TopkJob& job) {
  if (job.k == 0) return 0;
  if (job.kept && job.kept->floor) return job.kept->floor;
  if (job.sample.rank == 0) return 1;
  Phases<C> phases(on, &job.work->phases[0]);
  PYCOLL_NO_UNROLL
  for (uint32_t level = 0; level < 2; ++level)  // The sample is scattered, so each thread takes one element.
    phases.run(phases.parts_for(job.sample.count), [&](Part<C>& part) { sample(part, job, level); });
  phases.wait();
  return job.work->floor;
}

// A tile's elements that this thread holds, and which tile it is.
struct TileElements {
  Packs<float> x;
  uint32_t tile, first, count;  // `first` is the index of x[0][0], and `count` the array's length.

  template <class C>
  PYCOLL_DEVICE TileElements(C& on, uint32_t tile, const Floats& from)
      : tile(tile), first(uint32_t(first_element(on, tile))), count(uint32_t(from.count)) {
    from.load(first, x);
  }
  PYCOLL_DEVICE uint32_t row(uint32_t r) const { return first + r * kRow; }
  PYCOLL_DEVICE void add(const Packs<float>& other) {
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) {
      float& sum = x[i / kPack][i % kPack];
      sum = canonical(sum + other[i / kPack][i % kPack]);
    }
  }
};

// A selection rule, and the list to which its elements go in order as long as there is room.
struct SelectionOutput {
  Rule rule;
  uint64_t* status;
  Entries out;
  uint32_t room;
};

// A mask of this thread's elements that were written, and the counts up to this tile's end.
struct Taken {
  uint32_t of[kRows];
  Counts upto;
};

// Writes the held elements that the rule wants. `index(r, c)` is an element's index.
template <class C, class Index>
PYCOLL_DEVICE Taken write_wanted(C& on, const SelectionOutput& to, const TileElements& held, Index index) {
  Marks marks{};
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < kPack; ++c) {
      const uint32_t size = topk_size(held.x[r][c]);  // Elements beyond the end are 0, and so never above.
      marks.certain[r] |= uint32_t(size > to.rule.above) << c;
      const bool ties = to.rule.ties && size == to.rule.above && held.row(r) + c < held.count;
      marks.ties[r] |= uint32_t(ties) << c;
    }
  }
  Taken taken;
  Counts before[kRows];
  taken.upto = place_rows(on, to.status, held.tile, marks, before);
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    taken.of[r] = 0;
    for (uint32_t left = marks.certain[r] | marks.ties[r]; left != 0; left &= left - 1) {  // There are usually few.
      const uint32_t bit = left & (0u - left), c = (bit >> 1) - (bit >> 3);
      const bool is_tie = marks.ties[r] & bit;
      const uint32_t place = to.rule.places(before[r]);
      if ((!is_tie || before[r].ties < to.rule.ties) && place < to.room) {
        const float (&x)[kPack] = held.x[r];
        to.out.index[place] = index(r, c);
        to.out.value[place] = c == 0 ? x[0] : c == 1 ? x[1] : c == 2 ? x[2] : x[3];
        taken.of[r] |= bit;
      }
      before[r] = before[r] + Counts{!is_tie, is_tie};
    }
  }
  return taken;
}

// Decides from the number of candidates what the second kernel does. One thread calls it.
PYCOLL_DEVICE void decide(const TopkJob& job, uint32_t floor, uint32_t candidates) {
  TopkWork& work = *job.work;
  work.candidates = candidates;
  work.prefix = 0, work.wanted = job.k;
  work.entries = job.k;
  // A floor of 1 is no threshold, and leaves out the zeros.
  const bool enough = candidates >= (floor > 1 ? job.fewest : job.k);
  work.from_array = !enough || candidates > job.room;
  if (enough && candidates <= job.k) {
    work.known = 1, work.rule = {floor - 1, 0};
    work.entries = candidates;
  } else if (candidates < job.k && floor == 1) {  // the candidates are all elements that are not zero
    work.known = 1, work.rule = {0, job.k - candidates};
  }
}

template <class C>
PYCOLL_DEVICE void collect(C& on, const TopkJob& job, uint32_t floor) {
  // With floor 0 this wraps around, and nothing is wanted.
  const SelectionOutput to{{floor - 1, 0}, job.status, job.candidates, job.room};
  const bool fed = job.residual.data;
  uint32_t next;
  for (uint32_t tile = next_tile(on, &job.work->next); tile < job.tiles(); tile = next) {
    TileElements held(on, tile, job.in);
    Packs<float> lost;
    if (fed) job.residual.load(held.first, lost);
    // The next tile is claimed while these loads are in flight, and prefetched while this one waits for its offset.
    next = next_tile(on, &job.work->next);
    job.in.expect(on, next);
    if (fed) job.residual.expect(on, next), held.add(lost);
    const Taken taken = write_wanted(on, to, held, [&](uint32_t r, uint32_t c) { return held.row(r) + c; });
    if (fed) {
      PYCOLL_UNROLL
      for (uint32_t r = 0; r < kRows; ++r) {
        PYCOLL_UNROLL
        for (uint32_t c = 0; c < kPack; ++c) held.x[r][c] = taken.of[r] >> c & 1u ? 0 : held.x[r][c];
      }
      job.residual.store(held.first, held.x);
    }
    if (tile == job.tiles() - 1 && on.thread() == 0) decide(job, floor, taken.upto.certain);
  }
}

template <class C>
PYCOLL_DEVICE void restore(C& on, const TopkJob& job) {
  share(on, job.collected(), [&](uint64_t i) { job.residual.data[job.candidates.index[i]] = job.candidates.value[i]; });
}

// Finds the digit `level` (0, 1, 2) of the k-th size.
template <class C>
PYCOLL_DEVICE void refine(C& on, const TopkJob& job, uint32_t level) {
  TopkWork& work = *job.work;
  const Floats values = job.searched();
  const Digit digit{work.prefix, 20 - 10 * level, level == 0 ? 11u : 10u};
  const uint32_t wanted = work.wanted;
  histogram(on, work.bins[level], digit, values.count, [&](uint64_t i) { return values.data[i]; });
  if (!last_block(on, &work.arrived[level])) return;
  const Picked picked = pick(on, work.bins[level], wanted);
  if (on.thread() != 0) return;
  work.prefix = digit.upto(picked.digit);
  work.wanted = wanted - picked.above;
  if (level == 2) work.rule = {work.prefix, work.wanted};
}

// Stores the floor for the next selection. One thread calls it.
PYCOLL_DEVICE void keep(const TopkJob& job) {
  TopkKept kept = *job.kept;
  const uint32_t candidates = job.work->candidates, last = job.work->rule.above;
  if (kept.floor == 0) {
    kept.margin = 1 << 18;
  } else if (candidates < job.k) {
    kept.margin = kept.margin < 1u << 22 ? kept.margin * 4 : kept.margin;
  } else if (candidates - job.k > job.k / 2) {
    kept.margin = kept.margin / 2 + 1;
  }
  kept.floor = last > kept.margin ? last - kept.margin : 1;
  *job.kept = kept;
}

// Writes the selected entries, with a block for each tile of job.searched().
template <class C>
PYCOLL_DEVICE void emit(C& on, const TopkJob& job) {
  const bool from_array = job.work->from_array;
  const SelectionOutput to{job.work->rule, job.status + job.tiles(), job.out, job.k};
  if (job.kept && on.block() == 0 && on.thread() == 0) keep(job);
  const TileElements held(on, on.block(), job.searched());
  const auto index = [&](uint32_t r, uint32_t c) {
    const uint32_t i = held.row(r) + c;
    return from_array ? i : job.candidates.index[i];
  };
  const Taken taken = write_wanted(on, to, held, index);
  if (!job.residual.data) return;
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < kPack; ++c) {
      const bool there = held.row(r) + c < held.count, wanted = taken.of[r] >> c & 1u;
      if (there && wanted == from_array) job.residual.data[index(r, c)] = from_array ? 0 : held.x[r][c];
    }
  }
}

// Runs the phases that lead from the candidates to the entries in job.out.
template <class C>
PYCOLL_DEVICE void narrow_down(Phases<C>& phases, const TopkJob& job) {
  if (job.k == 0) return;
  if (job.work->from_array && job.residual.data)
    phases.run(phases.parts_for(job.collected()), [&](Part<C>& part) { restore(part, job); });
  const uint32_t count = uint32_t(job.searched().count), levels = job.work->known ? 0 : 3;
  PYCOLL_NO_UNROLL
  for (uint32_t level = 0; level < levels; ++level)
    phases.run(phases.parts_for(count), [&](Part<C>& part) { refine(part, job, level); });
  phases.run((count + kTile - 1) / kTile, [&](Part<C>& part) { emit(part, job); });
}

}  // namespace pycoll::kernels::device
