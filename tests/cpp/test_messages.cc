// Messages that nobody waits for in the call: the thread that moves them on rests, and is woken by what comes.
#include <array>
#include <chrono>
#include <random>
#include <thread>

#include "check.h"
#include "comm/p2p/p2p.h"
#include "threads.h"

using namespace pycoll;

namespace {

using Clock = std::chrono::steady_clock;

std::shared_ptr<Work> send(Communicator& comm, const std::vector<uint64_t>& words, int to, uint64_t tag) {
  Call call;
  call.kind = Kind::send;
  call.root = to;
  call.tag = tag;
  call.in = {reinterpret_cast<const std::byte*>(words.data()), words.size(), DType::u64};
  return comm.submit(std::move(call), nullptr);
}

std::shared_ptr<Work> recv(Communicator& comm, std::vector<uint64_t>& words, int from, uint64_t tag) {
  Call call;
  call.kind = Kind::recv;
  call.root = from;
  call.tag = tag;
  call.out = {reinterpret_cast<std::byte*>(words.data()), words.size(), DType::u64};
  return comm.submit(std::move(call), nullptr);
}

void finish(const std::shared_ptr<Work>& work) {
  PYCOLL_CHECK_AS(Error, work->wait(30), "an operation took 30 s");
  if (const auto error = work->exception()) std::rethrow_exception(error);
}

void pause(std::minstd_rand& random) {
  std::this_thread::sleep_for(std::chrono::microseconds(random() % 2000));
}

}  // namespace

// That a message ends the rest at once is checked by bench/run.py overlap.
TEST("a message reaches a thread that rests") {
  constexpr int kRounds = 150;
  const auto comms = threads::make({2, {}}, 30, 2);
  threads::run(2, [&](int rank) {
    Communicator& comm = *comms[size_t(rank)];
    std::minstd_rand random(unsigned(rank) + 1);
    for (uint64_t round = 0; round < kRounds; ++round) {
      std::vector<uint64_t> out(1, round), in(1);
      if (rank == 0) {
        const auto coming = recv(comm, in, 1, 1);
        pause(random);  // both threads rest by now, or are about to
        finish(send(comm, out, 1, 0));
        finish(coming);
      } else {
        finish(recv(comm, in, 0, 0));
        finish(send(comm, in, 0, 1));
      }
      PYCOLL_CHECK_AS(Error, in[0] == round, "round ", round, " got ", in[0]);
    }
  });
}

// Messages longer than a channel, collectives in between, on ranks that go to rest at any moment.
TEST("messages and collectives at random moments") {
  constexpr int kRanks = 3, kRounds = 60;
  const auto comms = threads::make({kRanks, {}}, 30, 1);
  threads::run(kRanks, [&](int rank) {
    Communicator& comm = *comms[size_t(rank)];
    std::minstd_rand own(unsigned(rank) + 1), common(7);
    const int next = (rank + 1) % kRanks, prev = (rank + kRanks - 1) % kRanks;
    for (uint64_t round = 0; round < kRounds; ++round) {
      const size_t count = std::vector<size_t>{1, 1000, 100'000}[common() % 3];
      const bool meets = common() % 2;
      std::vector<uint64_t> out(count, round * kRanks + uint64_t(rank)), in(count);
      if (own() % 2) pause(own);
      const auto coming = recv(comm, in, prev, round);
      if (own() % 2) pause(own);
      const auto going = send(comm, out, next, round);
      if (meets) {
        uint64_t sum = uint64_t(rank);
        Call call;
        call.kind = Kind::allreduce;
        call.in = {reinterpret_cast<const std::byte*>(&sum), 1, DType::u64};
        call.out = {reinterpret_cast<std::byte*>(&sum), 1, DType::u64};
        comm.run(call);
        PYCOLL_CHECK_AS(Error, sum == kRanks * (kRanks - 1) / 2, "round ", round, ": the sum is ", sum);
      }
      finish(going);
      finish(coming);
      const uint64_t wanted = round * kRanks + uint64_t(prev);
      for (const uint64_t word : in)
        PYCOLL_CHECK_AS(Error, word == wanted, "round ", round, " got ", word, ", wanted ", wanted);
    }
  });
}

// Short calls are run by their waiter, by the engine's thread when the waiter is late, or by another waiter.
TEST("short calls end whoever runs them") {
  constexpr uint64_t kRounds = 600;
  const auto comms = threads::make({2, {}}, 30, 2);
  threads::run(4, [&](int thread) {
    const int rank = thread % 2;
    Communicator& comm = *comms[size_t(rank)];
    std::minstd_rand random(unsigned(thread) + 1);
    for (uint64_t round = 0; round < kRounds; ++round) {
      std::vector<uint64_t> out(1, round), in(1);
      std::vector<std::shared_ptr<Work>> works;
      if (thread < 2) {
        Call call;
        call.kind = Kind::allreduce;
        call.in = {reinterpret_cast<const std::byte*>(out.data()), 1, DType::u64};
        call.out = {reinterpret_cast<std::byte*>(in.data()), 1, DType::u64};
        works = {comm.submit(std::move(call), nullptr)};
      } else {
        works = {recv(comm, in, 1 - rank, 0), send(comm, out, 1 - rank, 0)};
      }
      if (random() % 100 == 0) pause(random);
      if (random() % 20 == 0) works[0]->hurry();
      for (const auto& work : works) CHECK(work->wait(Work::kForever) && !work->exception());
      CHECK(in[0] == (thread < 2 ? 2 * round : round), in[0], " in round ", round);
    }
  });
}

// The deadline of what rests is kept, though nobody rings for it; and a rank that leaves is seen.
TEST("nobody comes") {
  const auto comms = threads::make({2, {}}, 30, 2);
  std::vector<uint64_t> in(1);
  Call call;
  call.kind = Kind::recv;
  call.root = 1;
  call.timeout = 0.2;
  call.out = {reinterpret_cast<std::byte*>(in.data()), 1, DType::u64};
  const auto begin = Clock::now();
  const auto work = comms[0]->submit(call, nullptr);
  CHECK(work->wait(30));
  const double seconds = std::chrono::duration<double>(Clock::now() - begin).count();
  CHECK(seconds > 0.19, seconds, " s");
  CHECK(work->exception() != nullptr);
}

// What an operation receives into may be on its stack, which is gone once the failure has been raised.
TEST("what comes after a failure is written nowhere") {
  const auto post = std::make_shared<queues::Post>();
  queues::QueueTransport here(post, 0, threads::members(0, 2)), there(post, 1, threads::members(0, 2));
  std::array<std::byte, 4> memory{}, late{};
  late.fill(std::byte(7));
  Net net(here, Deadline::after(0.01));
  const auto ticket = net.post_recv(1, memory);
  bool raised = false;
  try {
    net.wait(ticket);
  } catch (const Timeout&) {
    raised = true;
  }
  CHECK(raised);
  there.post_send(0, late, Traffic::collective);
  here.test(0);
  CHECK(memory[0] == std::byte(0));
}

TEST("the source of a sendrecv may leave while the send goes on") {
  // Rank 1's message comes, and rank 1 leaves, just as it is looked at. Rank 2 takes nothing.
  struct Slow final : queues::QueueTransport {
    struct Leaving final : Peers {
      using Peers::Peers;
      void check(const std::vector<int>& awaited, const std::function<bool()>& ready) override {
        if (awaited[0] != 1) return;
        send();
        PYCOLL_CHECK_AS(Error, ready(), "rank 1 has left");
      }
      std::function<void()> send;
    } leaving{0, threads::members(0, 3)};
    using QueueTransport::QueueTransport;
    Peers& peers() override { return leaving; }
    bool test(Ticket ticket) override { return ticket != 0 && QueueTransport::test(ticket); }
  };
  const auto post = std::make_shared<queues::Post>();
  Slow here(post, 0, threads::members(0, 3));
  queues::QueueTransport there(post, 1, threads::members(0, 3));
  const double patience = 60;
  trace::Trace trace(16, 3);
  PointToPoint own(here, patience, trace), other(there, patience, trace);
  const uint64_t sent = 7;
  uint64_t received = 0;
  Call call;
  call.kind = Kind::sendrecv, call.root = 2, call.source = 1;
  call.in = {reinterpret_cast<const std::byte*>(&sent), 1, DType::u64};
  call.out = {reinterpret_cast<std::byte*>(&received), 1, DType::u64};
  own.start(call, Deadline::after(60), std::make_shared<Work>());
  call.kind = Kind::send, call.root = 0;
  here.leaving.send = [&] { other.start(call, Deadline::after(60), nullptr); };
  CHECK(own.poll() && received == sent);
}

TEST("messages and collectives pass each other, whichever thread runs them") {
  for (const std::vector<int>& nodes : {std::vector<int>{}, std::vector<int>{2, 2}}) {
    const int size = nodes.empty() ? 2 : 4;
    const auto comms = threads::make({size, nodes}, 30, 2);
    threads::run(size, [&](int rank) {
      Communicator& comm = *comms[size_t(rank)];
      std::minstd_rand random(unsigned(rank) + 1);
      const int peer = (rank + size / 2) % size;
      for (uint64_t round = 0; round < 24; ++round) {
        std::vector<uint64_t> total(round % 2 ? 40'000 : 1, 1), out(total.size(), round), in(total.size());
        Call sum, take;
        sum.kind = Kind::allreduce;
        sum.in = sum.out = {reinterpret_cast<std::byte*>(total.data()), total.size(), DType::u64};
        take.kind = Kind::recv;
        take.root = peer;
        take.out = {reinterpret_cast<std::byte*>(in.data()), in.size(), DType::u64};
        // The lower rank's receive can end only after the sum, and the sum only after its send.
        if (rank < peer) {
          std::jthread receiver([&] { comm.run(take); });
          pause(random);
          std::jthread adder([&] { round % 3 ? comm.run(sum) : finish(comm.submit(sum, nullptr)); });
          pause(random);
          finish(send(comm, out, peer, 0));
        } else {
          comm.run(take);
          comm.run(sum);
          finish(send(comm, out, peer, 0));
        }
        PYCOLL_CHECK_AS(Error, in == out && total.back() == uint64_t(size), "round ", round, " went wrong");
      }
    });
  }
}

TEST("a signal handler uses the group of a suspended call, whose peer first sends beyond its credit") {
  static thread_local std::function<void()> handler;
  set_interrupt_hook([](Signals signals) {
    if (signals == Signals::all && handler) std::exchange(handler, nullptr)();
    return true;
  });
  for (const threads::Shape& shape : {threads::Shape{3}, threads::Shape{4, {2, 2}}, threads::Shape{9, {4, 5}}}) {
    const auto comms = threads::make(shape), others = threads::make(shape);
    threads::run(shape.ranks, [&](int rank) {
      Communicator &comm = *comms[size_t(rank)], &other = *others[size_t(rank)];
      other.warm_up();
      std::vector<uint64_t> total(1000, 1), word(1), bulk(rank < 2 ? 1'100'000 : 0, uint64_t(rank));
      if (rank == 0) handler = [&] { finish(send(comm, word, 1, 0)); };
      if (rank == 1) finish(recv(comm, word, 0, 0)), finish(send(other, bulk, 0, 0));
      Call sum;
      sum.kind = Kind::allreduce;
      sum.in = sum.out = {reinterpret_cast<std::byte*>(total.data()), total.size(), DType::u64};
      comm.run(sum);
      if (rank == 0) finish(recv(other, bulk, 1, 0));
      PYCOLL_CHECK_AS(Error, total.back() == uint64_t(shape.ranks) && (rank > 1 || bulk.back() == 1), shape.name());
    });
  }
  set_interrupt_hook(nullptr);
}
