// The kernels of the experiments, for a GPU and for the stand-in. Each that waits ends by itself after `patience`
// nanoseconds. Their fields all have 64 bits, so that Python passes them as an array.
#pragma once
#include "kernels/device/context.h"

namespace beliefs {

inline constexpr uint64_t kCame = 1, kGaveUp = 2;

// Block i sets begun[i], waits until all `count` awaited words are set, and says in ended[i] how that went.
struct Wait {
  uint64_t *begun, *ended;
  const uint64_t* awaited;
  uint64_t count, patience;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    if (on.thread() == 0) {
      const uint64_t end = on.nanoseconds() + patience;
      on.signal(&begun[on.block()], 1);
      uint64_t seen = 0;
      while (seen < count && on.nanoseconds() < end) {
        if (on.observe(&awaited[seen])) {
          ++seen;
        } else {
          on.relax();
        }
      }
      on.signal(&ended[on.block()], seen == count ? kCame : kGaveUp);
    }
    on.sync();  // or the other warps would end, and make room for more blocks
  }
};

struct Copy {
  uint64_t* to;
  const uint64_t* from;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    if (on.thread() == 0) on.signal(to, on.observe(from));
  }
};

// Two of these count in turn until `stop` is set: the one with lead 1 begins, and the one with lead 0 repeats. Each
// keeps in `shortest` the least nanoseconds between two of its own numbers.
struct PingPong {
  uint64_t *own, *shortest;
  const uint64_t *other, *stop;
  uint64_t lead, patience;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    if (on.thread() != 0) return;
    const uint64_t end = on.nanoseconds() + patience;
    uint64_t said = 0, said_at = 0, least = ~uint64_t(0);
    while (!on.observe(stop) && on.nanoseconds() < end) {
      if (on.observe(other) + lead == said) {
        on.relax();
        continue;
      }
      const uint64_t now = on.nanoseconds();
      if (said && now - said_at < least) {
        least = now - said_at;
        on.signal(shortest, least + 1);  // 0 means that there is none yet
      }
      said_at = now;
      on.signal(own, ++said);
    }
  }
};

}  // namespace beliefs
