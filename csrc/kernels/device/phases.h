// Several kernels in one: phases that run one after the other, each in parts that stand for the blocks of its own grid.
//
// Blocks draw the parts of all phases by ticket, in order, and a part begins when the phases before it are complete. So
// a block waits only for tickets that running blocks have drawn before its own. Unlike a barrier of the grid, this
// needs no two blocks to be resident together: the device may be full of other work. A part costs two atomic
// operations. Waiting blocks occupy their multiprocessors while they poll.
//
// Parts are counted with atom.acq_rel.gpu. A phase is published with st.release.gpu, and read with ld.acquire.gpu.
#pragma once
#include "kernels/device/compact.h"

namespace pycoll::kernels::device {

// The progress of a kernel's phases, which must be zero before the kernel.
struct PhaseCounters {
  uint64_t complete;     // parts of the phases that are complete
  uint32_t drawn, done;  // parts
};

// The Context of a part: to a body, it is block `part` of `parts`.
template <class C>
class Part : public C {
 public:
  PYCOLL_DEVICE Part(const C& on, uint32_t part, uint32_t parts) : C(on), part_(part), parts_(parts) {}
  PYCOLL_DEVICE uint32_t block() const { return part_; }
  PYCOLL_DEVICE uint32_t blocks() const { return parts_; }

 private:
  uint32_t part_, parts_;
};

// Runs phases in order. All threads of the grid make the same calls, with the same numbers of parts. A block passes the
// phases of which it has no part without waiting, so these numbers must not depend on what the kernel writes.
template <class C>
class Phases {
 public:
  PYCOLL_DEVICE Phases(C& on, PhaseCounters* counters)
      : on_(on), counters_(counters), ticket_(next_tile(on, &counters->drawn)) {}

  // Returns the number of parts for so many elements: one element per thread, but at most one part per block.
  PYCOLL_DEVICE uint32_t parts_for(uint64_t elements) const {
    const uint64_t wanted = (elements + kThreads - 1) / kThreads;
    return wanted < on_.blocks() ? uint32_t(wanted) : on_.blocks();
  }

  // Runs the next phase: body(part) for each of its parts, which sees all that earlier phases wrote. A part may wait
  // for parts of lower numbers.
  template <class Body>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void run(uint32_t parts, const Body& body) {
    const uint32_t end = begin_ + parts;
    if (ticket_ < end) wait();
    for (; ticket_ < end; ticket_ = next_tile(on_, &counters_->drawn)) {
      Part<C> part(on_, ticket_ - begin_, parts);
      body(part);
      on_.sync();  // This makes the block's writes visible to the first thread.
      if (on_.thread() == 0 && on_.count(&counters_->done) == end - 1) on_.release(&counters_->complete, end);
    }
    begin_ = end;
  }

  // Waits until the phases so far are complete; the block then sees what they wrote.
  PYCOLL_DEVICE void wait() {
    if (begin_ == 0) return;
    if (on_.thread() == 0) {
      while (on_.load(&counters_->complete) < begin_) on_.relax();
      on_.acquire(&counters_->complete);  // only once, as it costs more than load()
    }
    on_.sync();
  }

 private:
  C& on_;
  PhaseCounters* const counters_;
  uint32_t begin_ = 0;  // the first ticket of the next phase
  uint32_t ticket_;     // this block's ticket, which is not below begin_
};

}  // namespace pycoll::kernels::device
