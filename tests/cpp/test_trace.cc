// The ring of events: what is kept, what is counted as dropped, and that a reader never gets half a record.
#include <thread>

#include "check.h"
#include "trace/trace.h"

using namespace pycoll;
using namespace pycoll::trace;

TEST("a ring keeps the last records and counts the others") {
  Ring<uint64_t> ring(5);
  CHECK(ring.read(0, 100).records.empty(), "a new ring has records");
  for (uint64_t i = 0; i < 20; ++i) ring.push(i);
  const auto all = ring.read(0, 100);
  CHECK(all.next == 20 && all.records.size() >= 5 && all.records.back() == 19, "next is ", all.next);
  CHECK(all.records.front() == ring.dropped(), ring.dropped(), " were dropped");
  CHECK(ring.read(18, 100).records.size() == 2 && ring.read(0, 3).records.front() == 17, "not the part asked for");
  CHECK(ring.read(25, 100).records.empty(), "records from the future");
}

TEST("a reader gets whole events in order while they are written") {
  Trace trace(7, 4);
  const uint64_t count = kQuick ? 50'000 : 2'000'000;
  const std::jthread writer([&] {
    for (uint64_t i = 1; i <= count; ++i) {
      trace.begin({.kind = Kind::allreduce, .count = i}, ticks());
      if (i % 3 == 0) trace.time_phases(Algo::ring, "int8");
      trace.all_came(int(i % 4));
      trace.end(Outcome::done, 0, 0, 2 * i);
    }
  });
  for (uint64_t next = 0; next < count;) {
    const auto reading = trace.events().read(next, 100);
    next = reading.next;
    uint64_t i = next - reading.records.size();
    for (const Event& event : reading.records) {
      ++i;
      CHECK(event.sequence == i && event.signature.count == i && event.wire_bytes == 2 * i, "event ", i, " is torn");
      CHECK(event.late == int(i % 4) && event.awaited == kNobody && event.outcome == Outcome::done, "event ", i);
      CHECK(event.algo == (i % 3 ? Algo::direct : Algo::ring) && event.codec == (i % 3 == 0), "event ", i);
    }
    for (const Event& event : trace.under_way()) CHECK(event.sequence == event.signature.count, "a torn beginning");
    for (const Series& series : trace.totals().series()) CHECK(series.key.codec < trace.codecs().size(), "no codec");
  }
}
