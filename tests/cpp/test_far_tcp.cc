// TCP between ranks that are, or take themselves to be, far from each other: several connections share what there is to
// send, chunks may come twice, and algorithms begin before all have agreed.
#include <sys/socket.h>

#include <algorithm>
#include <array>

#include "check.h"
#include "compressed.h"
#include "tcp_job.h"

using namespace pycoll;
using tcp_job::Job, tcp_job::sum;

namespace {

constexpr double kRoundTrip = 0.05;

// Connections of a process to itself, that carry at most so many bytes a second each.
struct Line {
  explicit Line(const std::vector<unsigned>& rates) {
    outgoing.keep();
    for (const unsigned rate : rates) {
      const auto [caller, called] = tcp_job::connections();
      setsockopt(caller->on_socket(&tcp::Socket::fd), SOL_SOCKET, SO_MAX_PACING_RATE, &rate, sizeof rate);
      outgoing.add(caller);
      this->called.push_back(called->on_socket(&tcp::Socket::fd));
      incoming.add(called, uint32_t(incoming.streams()));
    }
    outgoing.share();
  }

  void carry(size_t messages, size_t bytes) {
    std::vector<std::vector<std::byte>> out, in(messages, std::vector<std::byte>(bytes));
    std::vector<char> sent(messages), received(messages);
    for (size_t i = 0; i < messages; ++i) {
      out.emplace_back(bytes, std::byte(i + 1));
      out.back()[i] = std::byte(200);
      incoming.want(in[i], reinterpret_cast<bool&>(received[i]));
      outgoing.send(out[i], reinterpret_cast<bool&>(sent[i]));
    }
    const double begun = Deadline::now();
    while (std::count(received.begin(), received.end(), 0)) {
      for (size_t i = 0; i < incoming.streams(); ++i) outgoing.ready(i), incoming.ready(i, false);
      outgoing.write();
      incoming.read();
      PYCOLL_CHECK_AS(Error, Deadline::now() - begun < 30, "messages do not arrive");
    }
    PYCOLL_CHECK_AS(Error, in == out, "messages are wrong");
  }

  std::vector<int> called;  // the receiving sockets
  tcp::Outgoing outgoing;
  tcp::Incoming incoming;
};

}  // namespace

TEST("collectives, of two and of more, short and long") {
  for (const int ranks : {2, 3, 5}) {
    Job job(ranks);
    const auto comms = job.communicators(kRoundTrip);
    threads::run(ranks, [&](int rank) {
      for (const size_t count : {1, 1009, 100'003, 3'000'017, 7}) sum(*comms[size_t(rank)], count);
    });
  }
}

TEST("every codec: the same bits on all ranks, and nothing is lost") {
  for (const int ranks : {2, 3, 5, 9}) {  // more than 8 agree first
    Job job(ranks);
    const auto comms = job.communicators(kRoundTrip);
    for (const size_t count : {0, 1, 1000, ranks > 5 ? 9 : 70'001})
      for (const auto& [name, codec] : compressed::all_codecs()) {
        const std::string what = concat(name, ", ", ranks, " ranks, ", count);
        const compressed::Result result = compressed::run_on(comms, {codec, count, 1, true, ReduceOp::avg});
        compressed::check_agreement(result, what);
        compressed::check_conserved(result, compressed::exact_sum(ranks, count), ranks, compressed::rounding(ranks),
                                    what);
      }
  }
}

TEST("what was not sent stays as it was if ranks do not agree, and is finite if they do") {
  Job job(2);
  const auto comms = job.communicators(kRoundTrip);
  for (const auto& codec : {compressed::blocks(codec::ValueFormat::int8), compressed::topk(0.01)}) {
    threads::run(2, [&](int rank) {
      std::vector<float> x(1000, 1.5f), residual(1000, 0.25f);
      codec::Feedback feedback;
      feedback.residual = {reinterpret_cast<std::byte*>(residual.data()), residual.size(), DType::f32};
      const auto allreduce = [&](size_t count) {
        Call call;
        call.kind = Kind::allreduce;
        call.in = {reinterpret_cast<const std::byte*>(x.data()), count, DType::f32};
        call.out = {reinterpret_cast<std::byte*>(x.data()), count, DType::f32};
        feedback.residual.count = count;
        call.compression = {codec, &feedback, {}, false};
        comms[size_t(rank)]->run(call);
      };
      bool refused = false;
      try {
        allreduce(rank ? 1000 : 999);
      } catch (const MismatchError&) {
        refused = true;
      }
      CHECK(refused);
      CHECK(residual == std::vector<float>(1000, 0.25f) && x == std::vector<float>(1000, 1.5f));
      x[7] = std::numeric_limits<float>::quiet_NaN();
      allreduce(1000);
      CHECK(std::isnan(x[7]));
      for (const float kept : residual) CHECK(std::isfinite(kept));
    });
  }
}

TEST("what is sent before all agree is dropped if they do not") {
  for (const int ranks : {2, 4}) {
    Job job(ranks);
    const auto comms = job.communicators(kRoundTrip);
    std::array<int, 4> refused{};
    threads::run(ranks, [&](int rank) {
      for (int i = 0; i < 3; ++i) {
        sum(*comms[size_t(rank)], 500'000);
        try {
          sum(*comms[size_t(rank)], rank == 1 ? 10 : 4'000'000);  // one shows its input, others begin
        } catch (const MismatchError&) {
          ++refused[size_t(rank)];
        }
      }
      sum(*comms[size_t(rank)], 500'000);
    });
    for (int rank = 0; rank < ranks; ++rank) CHECK(refused[size_t(rank)] == 3, "rank ", rank);
  }
}

TEST("a slow connection of several holds up nobody") {
  // An equal share would take it minutes; at the second rate, so would a single chunk that it has begun.
  for (const unsigned rate : {20'000, 500}) {
    std::vector<unsigned> rates(8, 20'000'000);
    rates[2] = rate;
    Line(rates).carry(40, 500'000);
  }
}

TEST("what nobody wants yet does not stand before what another connection has failed to bring") {
  const std::array ends{tcp_job::connections(), tcp_job::connections()};
  tcp::Incoming incoming;
  for (const auto& [caller, called] : ends) incoming.add(called, uint32_t(incoming.streams()));
  struct {
    tcp::Frame second{1, 8, 0, 0, 0, 8};
    uint64_t two = 2;
    tcp::Frame first{0, 8, 0, 1, 0, 8};
    uint64_t one = 1;
  } sent;
  const iovec from[] = {{&sent, sizeof sent}};
  CHECK(ends[1].first->write(from) == sizeof sent);
  for (const uint64_t wanted : {1, 2}) {
    uint64_t got = 0;
    bool done = false;
    incoming.want(std::as_writable_bytes(std::span(&got, 1)), done);
    for (const Deadline deadline = Deadline::after(30); !done && !deadline.passed(); incoming.read())
      incoming.ready(1, false);
    CHECK(done && got == wanted, got);
  }
}

TEST("a connection that breaks costs nothing while there is another") {
  Line line(std::vector<unsigned>(4, 20'000'000));
  line.carry(4, 100'000);
  shutdown(line.called[1], SHUT_RDWR);
  line.carry(40, 100'000);
}

// The streams double while packets are lost though none wait before the line.
TEST("the number of connections") {
  tcp::Width width(false);
  tcp::Progress progress;
  const auto step = [&](uint64_t repeated, double round_trip) {
    progress.busy += 1;
    progress.arrived += 10'000'000;
    progress.repeated += repeated;
    progress.round_trip = round_trip;
    width.update(progress, kRoundTrip);
    return width.streams();
  };
  const size_t first = width.streams();
  CHECK(step(0, kRoundTrip) == first);      // nothing is lost
  CHECK(step(5, 2 * kRoundTrip) == first);  // the line is full
  CHECK(step(700, kRoundTrip) == first);    // a tenth is lost, so its short queue overflows
  CHECK(step(5, kRoundTrip) == 2 * first && width.goodput() == 1e7);
  for (int i = 0; i < 9; ++i) step(5, kRoundTrip);
  CHECK(width.streams() == tcp::Width::kMost);
}

TEST("the first connections to all hosts together are few") {
  CHECK(tcp::Width(false, 1, 1).streams() == 8 && tcp::Width(false, 1, 2).streams() == 4);
  CHECK(tcp::Width(false, 1, 7).streams() == 2 && tcp::Width(false, 2, 100).streams() == 4);
}
