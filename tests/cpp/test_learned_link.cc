// The rate that a group learns of a distant link: its samples, the ranks' agreement, and what it may decide.
#include <cmath>
#include <cstring>
#include <deque>

#include "check.h"
#include "comm/learned_link.h"
#include "tcp_job.h"

using namespace pycoll;

namespace {

constexpr double kMbit = 1e6 / 8;

// Sends bursts of so many bytes over a link, no faster than `pace`, and looks at them in these intervals.
RateMeter metered(double rate, double round_trip, double burst, double pace = HUGE_VAL, double look = 0.005) {
  constexpr int kChunks = 50;
  RateMeter meter;
  double now = 1;
  for (int turn = 0; turn < 3; ++turn, now += 1) {
    const double begin = now, chunk = burst / kChunks;
    meter.give(uint64_t(burst), round_trip, now);
    for (int arrived = 0; arrived < kChunks; now += look)
      for (; arrived < kChunks && begin + round_trip + (arrived + 1) * chunk / std::min(rate, pace) <= now; ++arrived)
        meter.arrive(uint64_t(chunk), std::max(0.0, arrived * chunk * (1 / rate - 1 / pace)), now);
  }
  return meter;
}

// Each rank has a meter, and shares the link with this number.
double agreed(const std::vector<RateMeter>& meters, const std::vector<int>& sharers) {
  tcp_job::Job job(int(meters.size()));
  const auto transports = job.transports();
  std::vector<double> rates(meters.size());
  threads::run(int(meters.size()), [&](int rank) {
    transports[size_t(rank)]->set_speed({16 * kMbit, 0.128, true});
    Net net(*transports[size_t(rank)], Deadline::after(60));
    rates[size_t(rank)] = agree_on_rate(net, meters[size_t(rank)], sharers);
  });
  CHECK(std::ranges::min(rates) == std::ranges::max(rates));
  return rates[0] / kMbit;
}

Algo choice(Kind kind, DType dtype, int ranks, size_t bytes, double learned_mbit) {
  Planning planning{ranks, ranks, algo::Medium::messages, Algo::automatic, {}, 0.128};
  planning.order.link = {16 * kMbit, 0.128, true};
  Call call;
  call.kind = kind;
  call.in = call.out = Buffer{nullptr, bytes / size_of(dtype), dtype};
  return plan_by_rate(call, planning, learned_mbit * kMbit).algo();
}

}  // namespace

TEST("meter: a full link shows its rate, from 1 Mbit/s to 10 Gbit/s and up to 300 ms") {
  for (const double rate : {kMbit, 20 * kMbit, 1e4 * kMbit})
    for (const double round_trip : {0.05, 0.3}) {
      const RateMeter meter = metered(rate, round_trip, rate / 2);
      CHECK(meter.is_full() && meter.rate() > 0.95 * rate && meter.rate() < 1.001 * rate, meter.rate(), " of ", rate);
    }
}

TEST("meter: a slow sender, a late look or a few bytes make a link seem neither full nor too fast") {
  const double rate = 100 * kMbit;
  const RateMeter paced = metered(rate, 0.1, 1e6, rate / 10);
  CHECK(!paced.is_full() && paced.rate() > rate / 11 && paced.rate() < rate / 9);
  CHECK(metered(rate, 0.1, 1e6, HUGE_VAL, 3).rate() < rate);
  CHECK(metered(rate, 0.1, 12e3).rate() == 0);
}

TEST("the slowest full link counts, and otherwise the rate can only rise") {
  const auto full = [](double mbit) { return metered(mbit * kMbit, 0.1, mbit * kMbit); };
  const auto paced = [](double mbit) { return metered(1e4 * kMbit, 0.1, mbit * kMbit, mbit * kMbit); };
  CHECK(std::round(agreed({full(50), full(4), paced(1)}, {0, 1, 2})) == 4);
  CHECK(std::round(agreed({full(50), full(4), full(4)}, {0, 1, 1})) == 8);
  CHECK(std::round(agreed({paced(200), {}, paced(100)}, {0, 1, 2}) / 10) == 10);
  CHECK(agreed({paced(2), paced(3)}, {0, 1}) == 0);
  CHECK(agreed({{}, {}}, {0, 1}) == 0);
}

TEST("the learned rate chooses algorithms, but not the order of a sum") {
  CHECK(choice(Kind::allreduce, DType::f32, 4, 64 << 10, 0) == Algo::direct);
  CHECK(choice(Kind::allreduce, DType::f32, 4, 64 << 10, 2) == Algo::pairwise);
  CHECK(choice(Kind::allreduce, DType::f32, 4, 400 << 10, 0) == Algo::pairwise);
  CHECK(choice(Kind::allreduce, DType::f32, 4, 400 << 10, 1000) == Algo::direct);
  CHECK(choice(Kind::allreduce, DType::f32, 32, 32 << 10, 0) == Algo::doubling);
  CHECK(choice(Kind::allreduce, DType::f32, 32, 32 << 10, 0.5) == Algo::doubling);
  CHECK(choice(Kind::allreduce, DType::i32, 32, 32 << 10, 0.5) == Algo::circulant);
}

TEST("ranks agree at the same calls, whether they queue them or not, and also after a mismatch") {
  constexpr int kRanks = 3;
  constexpr size_t kCalls = 20, kWrong = 3;
  tcp_job::Job job(kRanks);
  const auto comms = job.communicators(0.05);
  threads::run(kRanks, [&](int rank) {
    Communicator& comm = *comms[size_t(rank)];
    comm.set_order({.site_of = std::vector<int>(kRanks), .link = {16 * kMbit, 0.032, true}});
    std::vector arrays(kCalls, std::vector<float>(1000, 1));
    arrays[kWrong].resize(1000 + size_t(rank));
    std::vector<std::shared_ptr<Work>> works;
    for (std::vector<float>& x : arrays) {
      Call call;
      call.kind = Kind::allreduce;
      call.in = call.out = Buffer{reinterpret_cast<std::byte*>(x.data()), x.size(), DType::f32};
      works.push_back(comm.submit(call, nullptr));
      if (rank == 0) works.back()->wait_to_end();
    }
    for (size_t i = 0; i < kCalls; ++i) {
      works[i]->wait_to_end();
      CHECK(i == kWrong ? bool(works[i]->exception()) : !works[i]->exception() && arrays[i].back() == kRanks, i);
    }
  });
}

TEST("short messages leave first, then those of the oldest call, and each call keeps its order") {
  const auto [caller, called] = tcp_job::connections();
  tcp::Outgoing outgoing;
  const uint32_t oldest = kTags - 1;
  outgoing.keep();
  outgoing.prefer(oldest);
  outgoing.add(caller);
  const std::vector<std::byte> bytes(4 << 10);
  const std::vector<std::pair<uint32_t, size_t>> posted{{1, 4 << 10}, {1, 8}, {0, 4 << 10}, {oldest, 4 << 10}, {2, 8}};
  std::deque<bool> done(posted.size());
  size_t total = 0;
  for (size_t i = 0; const auto& [tag, size] : posted) {
    outgoing.send(std::span(bytes).first(size), done[i++], {}, tag);
    total += sizeof(tcp::Frame) + size;
  }
  std::vector<std::byte> wire(total);
  size_t got = 0;
  CHECK(tcp_job::eventually([&] {
    outgoing.ready(0);
    outgoing.write();
    const iovec to[] = {{wire.data() + got, total - got}};
    return (got += called->read(to).value_or(0)) == total;
  }));
  std::vector<std::pair<uint32_t, size_t>> sent;
  tcp::Frame frame;
  for (size_t at = 0; at < total; at += sizeof frame + frame.bytes) {
    std::memcpy(&frame, &wire[at], sizeof frame);
    sent.emplace_back(uint32_t(frame.tag), size_t(frame.bytes));
  }
  CHECK(sent == std::vector({posted[4], posted[3], posted[2], posted[0], posted[1]}));
}
