// The choices behind the bits of named sums, on more layouts and round trips than threads can run. Release b149c74
// gave these digests, and tuning must not change them.
#include "algo/select.h"
#include "check.h"

using namespace pycoll;

namespace {

// FNV-1a over the outcomes of sums on hosts of `each` ranks.
uint64_t digest_of(int each, auto outcome) {
  uint64_t digest = 1469598103934665603u;
  for (const Kind kind : {Kind::allreduce, Kind::reduce_scatter, Kind::reduce})
    for (const DType dtype : {DType::f32, DType::f16, DType::bf16})
      for (const int hosts : {3, 4, 8, 9, 15, 16, 17, 64})
        for (const double round_trip : {0.0, 0.001, 0.002, 0.05})
          for (size_t power = 256; power <= 256 << 10; power *= 2)
            for (const size_t bytes : {power - 4, power, power + 4})
              for (const bool averages : {false, true}) {
                algo::SelectionInput q{kind, dtype, bytes, hosts * each, hosts, algo::Medium::messages};
                q.round_trip = round_trip, q.averages = averages, q.largest_node = each;
                digest = (digest ^ uint64_t(outcome(q))) * 1099511628211u;
              }
  return digest;
}

}  // namespace

TEST("sum order: leaders sum by the released algorithms") {
  const uint64_t digest = digest_of(1, [](algo::SelectionInput q) {
    q.asked = algo::between_leaders(q);
    return algo::choose(q).algo;
  });
  CHECK(digest == 14169161530458527659u, digest);
}

TEST("sum order: names are accepted, and take the released paths") {
  uint64_t digest = 0;
  for (const int each : {1, 2, 3, 8})
    for (const bool is_invariant : {false, true})
      for (const Algo name : {Algo::multilevel, Algo::direct, Algo::doubling})
        digest = 31 * digest + digest_of(each, [&](algo::SelectionInput q) {
                   q.asked = name, q.is_invariant = is_invariant;
                   return algo::accepts(q) + 2 * algo::goes_through_leaders(q) + 4 * algo::sums_in_16_bits(q);
                 });
  CHECK(digest == 9516881999087231064u, digest);
}

TEST("sum order: no default decides how more than two leaders sum") {
  digest_of(1, [](const algo::SelectionInput& q) {
    CHECK(algo::between_leaders(q) != Algo::automatic, q.bytes, " bytes on ", q.ranks, " hosts");
    return 0;
  });
}
