// Shared memory among more than kFewRanks ranks: rings that are lent, pages that stay untouched, the combining tree.
#include <sys/mman.h>

#include <numeric>
#include <random>

#include "check.h"
#include "threads.h"

using namespace pycoll;

namespace {

struct Node {
  explicit Node(int size, int cores = 1) : segment(Segment::local(ShmTransport::segment_bytes(size))) {
    madvise(segment->data(), segment->bytes(), MADV_NOHUGEPAGE);
    for (int rank = 0; rank < size; ++rank)
      ranks.push_back(std::make_unique<ShmTransport>(segment, rank, threads::members(0, size), cores));
  }
  ShmTransport& operator[](int rank) { return *ranks[size_t(rank)]; }
  // Of channels and pools: pages that have been read or written.
  size_t touched() const {
    const auto page = size_t(sysconf(_SC_PAGESIZE));
    const size_t first = (shm::SegmentLayout(int(ranks.size())).channels + page - 1) / page * page;
    std::vector<unsigned char> pages((segment->bytes() - first + page - 1) / page);
    CHECK(mincore(segment->data() + first, segment->bytes() - first, pages.data()) == 0);
    return size_t(std::ranges::count_if(pages, [](unsigned char each) { return each & 1; }));
  }

  std::shared_ptr<Segment> segment;
  std::vector<std::unique_ptr<ShmTransport>> ranks;
};

// From rank 0. This thread drives both ends.
struct Message {
  Message(Node& node, int to, size_t bytes, Traffic traffic)
      : node(node), to(to), traffic(traffic), sent(bytes), got(bytes) {
    for (size_t i = 0; i < bytes; ++i) sent[i] = std::byte(1 + (size_t(to) + bytes + i * 7 + i / 256) % 255);
    sending = node[0].post_send(to, sent, traffic);
  }
  bool has_gone() { return gone = gone || node[0].test(sending); }
  void receive() {
    const Transport::Ticket receiving = node[to].post_recv(0, got, traffic);
    for (int steps = 0; !node[to].test(receiving); has_gone()) CHECK(++steps < 10000, "stuck on the way to ", to);
    CHECK(has_gone() && got == sent, sent.size(), " bytes to rank ", to);
  }

  Node& node;
  int to;
  Traffic traffic;
  std::vector<std::byte> sent, got;
  Transport::Ticket sending;
  bool gone = false;
};

}  // namespace

TEST("a message passes however many others wait for their receivers") {
  constexpr int kRanks = 200;  // more than the pools have rings
  Node node(kRanks);
  std::deque<Message> waiting;
  for (int to = 1; to < kRanks; ++to) waiting.emplace_back(node, to, 20000, Traffic::collective);
  CHECK(!waiting.back().has_gone());
  for (; !waiting.empty(); waiting.pop_back()) waiting.back().receive();
}

TEST("a user's short send to each peer returns without its receiver") {
  for (const auto& [ranks, bytes] : {std::pair(17, 255 << 10), std::pair(64, 255 << 10), std::pair(200, 31 << 10)}) {
    Node node(ranks);
    std::deque<Message> all;
    for (int to = 1; to < ranks; ++to) CHECK(all.emplace_back(node, to, bytes, Traffic::p2p).has_gone(), to);
    for (Message& message : all) message.receive();
  }
}

TEST("messages arrive whole and in order while rings change hands") {
  constexpr int kRanks = 180;
  constexpr size_t kLengths[] = {0, 1, 56, 57, 448, 449, 1000, 4097, 16384, 20000, 70000};
  std::mt19937 random(1);
  Node node(kRanks);
  std::vector<std::deque<Message>> open(kRanks);
  for (int step = 0; step < 4000; ++step) {
    const int to = 1 + int(random() % (kRanks - 1));
    std::deque<Message>& queue = open[size_t(to)];
    if (random() % 100 < (step % 2000 < 1000 ? 80u : 20u)) {
      queue.emplace_back(node, to, kLengths[random() % std::size(kLengths)], Traffic::membership);
    } else {
      for (; !queue.empty(); queue.pop_front()) queue.front().receive();
    }
  }
}

TEST("pages are touched for the messages under way, and not for the peers") {
  constexpr int kRanks = 64;
  Node node(kRanks);
  std::byte never;
  for (int to = 0; to < kRanks; ++to)
    for (int from = 0; from < kRanks; ++from)
      CHECK(!node[to].test(node[to].post_recv(from, {&never, 1}, Traffic::membership)));
  CHECK(node.touched() == 0, node.touched());
  for (int to = 1; to < kRanks; ++to) Message(node, to, 16 << 10, Traffic::p2p).receive();
  CHECK(node.touched() < kRanks / 2, node.touched());
}

TEST("all learn whether all signatures agree, and what the last to come has made") {
  for (const auto& [ranks, cores] : {std::pair(17, 17), std::pair(33, 8), std::pair(257, 1)}) {
    Node node(ranks, cores);
    int completed = 0;
    threads::run(ranks, [&node, &completed, ranks = ranks](int rank) {
      const Deadline deadline = Deadline::after(120);
      node[rank].warm_up(deadline);
      int agreements = 0;
      for (const int odd : {-1, 0, 15, 16, -1, ranks - 1, -1}) {
        node[rank].arrivals()[rank].signature.count = rank == odd;
        CHECK(node[rank].first_barrier(deadline, [&] { ++completed; }) == (odd < 0), "of ", ranks, " ranks, ", odd);
        agreements += odd < 0;
        CHECK(completed == agreements, completed);
      }
    });
  }
}

TEST("sums are right where each rank has a core, and all take a piece of each block") {
  constexpr int kRanks = 19;
  Node node(kRanks, kRanks);
  threads::run(kRanks, [&node](int rank) {
    Net net(node[rank], Deadline::after(120));
    node[rank].warm_up(net.deadline());
    for (const size_t count : {1, 100, 513, 16384, 300001}) {
      std::vector<int64_t> x(count);
      std::iota(x.begin(), x.end(), rank);
      const Buffer all{reinterpret_cast<std::byte*>(x.data()), count, DType::i64};
      algo::direct_allreduce(net, all, all, {ReduceOp::sum});
      for (size_t i = 0; i < count; ++i)
        CHECK(size_t(x[i]) == kRanks * i + kRanks * (kRanks - 1) / 2, i, " of ", count);
    }
  });
}
