// Allreduces with a codec on memory of a device that does everything late: the bits of the host's, residuals too.
#include "compressed.h"
#include "late_codecs.h"

namespace {

using namespace compressed;

constexpr Device kDevice{0};

std::vector<Named> codecs() {
  std::vector<Named> all = all_codecs();
  all.push_back({"int8 stochastic", codec::make({ValueFormat::int8, 64, true, 5})});
  all.push_back({"topk of nearly all", topk(0.9)});
  return all;
}

void compare(const Shape& shape, Wanted wanted) {
  for (const Named& named : codecs()) {
    if (wanted.kind != Kind::allreduce && dynamic_cast<const codec::SharedScale*>(named.codec.get())) continue;
    wanted.codec = named.codec;
    wanted.device = wanted.residual_device = {};
    const Result host = run(shape, wanted);
    for (const Device kept : {kDevice, Device{}}) {
      if (kept.is_host() && !wanted.feedback) continue;
      wanted.device = kDevice, wanted.residual_device = kept;
      const Result device = run(shape, wanted);
      for (size_t rank = 0; rank < host.out.size(); ++rank) {
        const std::string what = concat(named.name, ", ", shape.name(), ", ", wanted.count, " elements: rank ", rank);
        CHECK(same_bits(device.out[rank], host.out[rank]), what, " has another result");
        CHECK(same_bits(device.residual[rank], host.residual[rank]), what, " has another residual");
        // The host counts all elements of a sparse chunk that it sends dense, and a device only the entries.
        if (wanted.kind == Kind::allgather && host.reports[rank].sent == wanted.count) continue;
        CHECK(device.reports[rank].sent == host.reports[rank].sent, what, " sent another number of elements");
      }
    }
  }
}

TEST("codecs on a device: the bits of the host, whatever joins the ranks") {
  late::LateDevice device(1);
  const late::LateCodecs late(device);
  for (const int ranks : {1, 2, 3})
    for (const Shape& shape : {Shape{ranks, {}}, Shape{.ranks = ranks, .queues = true}})
      for (const size_t count : {size_t(0), size_t(1), size_t(ranks + 1), size_t(5003)})
        compare(shape, {nullptr, count, 2, count != 1, ReduceOp::avg});
}

TEST("codecs on a device: long arrays, and several nodes") {
  late::LateDevice device(2);
  const late::LateCodecs late(device);
  compare({.ranks = 2, .queues = true}, {nullptr, 140'001, 1, true, ReduceOp::sum});
  compare({3, {2, 1}}, {nullptr, 4000, 2, true, ReduceOp::avg});
}

TEST("codecs on a device: an allgather on unequal nodes") {
  late::LateDevice device(3);
  const late::LateCodecs late(device);
  compare({4, {2, 1, 1}}, {.codec = nullptr, .count = 4001, .steps = 2, .kind = Kind::allgather});
}

TEST("codecs on a device: a NaN is seen by all ranks, and stays in no residual") {
  late::LateDevice device(3);
  const late::LateCodecs late(device);
  Wanted wanted{nullptr, 900};
  wanted.input = [](int rank) {
    Floats x = input(rank, 900);
    if (rank == 1) x[613] = std::numeric_limits<float>::quiet_NaN();
    return x;
  };
  compare({2, {}}, wanted);
}

// The second payload that a rank sends, of sums, arrives with one bit changed: nothing happens after it but decoding.
class Corrupting final : public queues::QueueTransport {
 public:
  using QueueTransport::QueueTransport;
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override {
    std::vector<std::byte> changed(bytes.begin(), bytes.end());
    if (changed.size() > 500 && ++payloads_ == 2) changed.back() ^= std::byte{4};
    return QueueTransport::post_send(peer, changed, traffic);
  }

 private:
  int payloads_ = 0;
};

TEST("codecs on a device: a corrupted sparse payload raises, and says whose it is") {
  late::LateDevice device(4);
  const late::LateCodecs late(device);
  const auto post = std::make_shared<queues::Post>();
  Comms comms;
  Options options;
  options.timeout = 20;
  for (int rank = 0; rank < 2; ++rank)
    comms.push_back(std::make_shared<Communicator>(
        nullptr, std::make_shared<Corrupting>(post, rank, threads::members(0, 2)), options));
  Wanted wanted{topk(0.1), 30000};
  wanted.device = wanted.residual_device = kDevice;
  std::string said;
  try {
    run_on(comms, wanted);
  } catch (const Error& error) {
    said = error.what();
  }
  CHECK(said.find("payload from rank") != std::string::npos, "it was said: ", said);
}

}  // namespace
