// Random layouts of hosts and sites: results are checked, and the recorded traffic of the busiest link is held against
// its lower bound.
#include <numeric>
#include <random>
#include <set>

#include "../../tools/recording.h"
#include "compressed.h"
#include "counted.h"
#include "jobs.h"

namespace {

using namespace pycoll;
using Groups = std::vector<int>;  // the host or site of each rank

constexpr size_t kLong = 16 << 10;  // From here on bytes count, and below it messages.
constexpr double kSlack = 1.15;

class RecordingTransport final : public counted::CountingTransport {
 public:
  RecordingTransport(std::shared_ptr<queues::Post> post, int rank, std::vector<counted::Mailbox>& boxes,
                     std::vector<Event>& events, double round_trip)
      : CountingTransport(std::move(post), rank, boxes, round_trip), events_(events) {}

  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override {
    return note(Event::Kind::post_send, peer, bytes.size(), CountingTransport::post_send(peer, bytes, traffic));
  }
  Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) override {
    headers.push_back(peer);
    return post_send(peer, bytes, traffic);
  }
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override {
    return note(Event::Kind::post_recv, peer, bytes.size(), CountingTransport::post_recv(peer, bytes, traffic));
  }
  void wait(Ticket ticket, Deadline deadline) override {
    events_.push_back({Event::Kind::wait, 0, 0, ticket});
    CountingTransport::wait(tickets_[ticket], deadline);
  }

  std::vector<int> headers;  // Each shares a message with the next send to that peer.

 private:
  Ticket note(Event::Kind kind, int peer, size_t bytes, Ticket ticket) {
    events_.push_back({kind, peer, bytes, tickets_.size()});
    tickets_.push_back(ticket);
    return tickets_.size() - 1;
  }
  std::vector<Event>& events_;
  std::vector<Ticket> tickets_;
};

size_t count_of(const Groups& groups) {
  return size_t(std::ranges::max(groups)) + 1;
}

struct Load {
  double bytes = 0;
  int messages = 0;
};

class Cluster {
 public:
  Cluster(Groups host_of, SumOrder order, bool shares_memory, double round_trip = 0)
      : hosts(std::move(host_of)), sites(order.site_of), boxes_(hosts.size()), recording_(size()) {
    const auto post = std::make_shared<queues::Post>();
    std::vector<std::shared_ptr<Segment>> segments(count_of(hosts));
    Options options;
    options.timeout = 60, options.node_of = hosts;
    for (int rank = 0; rank < size(); ++rank) {
      const int host = hosts[size_t(rank)], neighbours = int(std::ranges::count(hosts, host));
      const int place = int(std::count(hosts.begin(), hosts.begin() + rank, host));
      if (place == 0) segments[size_t(host)] = Segment::local(ShmTransport::segment_bytes(neighbours, true));
      const auto node =
          std::make_shared<ShmTransport>(segments[size_t(host)], place, threads::members(0, neighbours), 1);
      transports_.push_back(
          std::make_shared<RecordingTransport>(post, rank, boxes_, recording_.trace(rank), round_trip));
      comms.push_back(std::make_shared<Communicator>(shares_memory ? node : nullptr, transports_.back(), options));
      comms.back()->set_order(order);
    }
  }

  int size() const { return int(hosts.size()); }
  std::string name() const {
    std::string text;
    for (size_t rank = 0; rank < hosts.size(); ++rank) text += concat(" ", char('a' + sites[rank]), hosts[rank]);
    return text;
  }
  // The replay of the recording also fails if the call relies on a transport's buffers.
  void run(const std::function<void(Communicator&)>& body) {
    run_all([&] { threads::run(size(), [&](int rank) { body(*comms[size_t(rank)]); }); });
  }
  void run_all(const std::function<void()>& ranks) {
    for (int rank = 0; rank < size(); ++rank)
      recording_.trace(rank).clear(), transports_[size_t(rank)]->headers.clear();
    ranks();
    messages_ = recording_.messages();
  }
  // Of the busiest link and direction in the last run.
  Load load(const Groups& groups) const {
    std::vector<Load> links(2 * count_of(groups));
    const auto add = [&](int from, int to, size_t bytes, int messages) {
      if (groups[size_t(from)] == groups[size_t(to)]) return;
      for (const int link : {2 * groups[size_t(from)], 2 * groups[size_t(to)] + 1})
        links[size_t(link)].bytes += double(bytes), links[size_t(link)].messages += messages;
    };
    for (const Message& message : messages_) add(message.from, message.to, message.bytes, 1);
    for (const auto& transport : transports_)
      for (const int peer : transport->headers) add(transport->rank(), peer, 0, -1);
    return {std::ranges::max(links, {}, &Load::bytes).bytes, std::ranges::max(links, {}, &Load::messages).messages};
  }
  // Of the last run.
  double bytes_from(int host) const {
    double bytes = 0;
    for (const Message& message : messages_)
      if (hosts[size_t(message.from)] == host && hosts[size_t(message.to)] != host) bytes += double(message.bytes);
    return bytes;
  }
  // The longest chain of messages in the last run.
  int rounds() const { return std::ranges::max(messages_, {}, &Message::round).round; }
  // Those that are a site by themselves, while others share one.
  std::vector<int> lone_hosts() const {
    std::map<int, std::set<int>> hosts_of;
    for (size_t rank = 0; rank < hosts.size(); ++rank) hosts_of[sites[rank]].insert(hosts[rank]);
    std::vector<int> lone;
    for (const auto& [site, members] : hosts_of)
      if (members.size() == 1 && hosts_of.size() < count_of(hosts)) lone.push_back(*members.begin());
    return lone;
  }
  // The same hosts and sites, with one rank on each host.
  Cluster with_single_ranks() const {
    Groups each(count_of(hosts)), site_of(each.size());
    std::iota(each.begin(), each.end(), 0);
    for (size_t rank = 0; rank < hosts.size(); ++rank) site_of[size_t(hosts[rank])] = sites[rank];
    return {each, {site_of}, false};
  }

  const Groups hosts, sites;

 private:
  std::vector<counted::Mailbox> boxes_;
  Recording recording_;
  std::vector<std::shared_ptr<RecordingTransport>> transports_;
  std::vector<Message> messages_;

 public:
  compressed::Comms comms;
};

Groups in_order_of_appearance(Groups groups) {
  std::map<int, int> numbers;
  for (int& group : groups) group = numbers.try_emplace(group, int(numbers.size())).first->second;
  return groups;
}

Cluster random_cluster(std::mt19937& random, unsigned hosts, unsigned most_ranks, unsigned most_sites,
                       LinkSpeed link = {}) {
  const auto each = 1 + random() % most_ranks, sites = 1 + random() % most_sites;
  const bool is_equal = random() % 2;
  Groups host_of, site_of, site_of_host;
  for (unsigned host = 0; host < hosts; ++host) {
    host_of.insert(host_of.end(), is_equal ? each : 1 + random() % most_ranks, int(host));
    site_of_host.push_back(int(random() % sites));
  }
  if (random() % 2) std::ranges::shuffle(host_of, random);
  for (const int host : host_of) site_of.push_back(site_of_host[size_t(host)]);
  return {in_order_of_appearance(host_of),
          {.site_of = in_order_of_appearance(site_of), .link = link},
          random() % 4 != 0,
          link.round_trip};
}

bool has_chunks(Kind kind) {
  return kind != Kind::allreduce && kind != Kind::reduce && kind != Kind::broadcast;
}

// The least that the busiest link of these groups carries in one direction, in multiples of the whole array.
double bound_of(Kind kind, const Groups& groups, int root) {
  const double n = double(count_of(groups));
  if (n == 1 || !has_chunks(kind)) return kind == Kind::allreduce ? 2 * (n - 1) / n : n > 1;
  double most = 0;
  for (int group = 0; group < n; ++group) {
    const double ranks = double(std::ranges::count(groups, group)), foreign = 1 - ranks / double(groups.size());
    if (!rooted(kind) || group == groups[size_t(root)])
      most = std::max(most, kind == Kind::alltoall ? ranks * foreign : foreign);
  }
  return most;
}

// If an array enters each site only once, the site's hosts must pass it among themselves, and also send their share.
// Of three sites, each also forwards another's. That is no lower bound, but a limit that docs/reference/algorithms.md
// states.
double host_bound_of(Kind kind, const Cluster& cluster, int root) {
  double most = bound_of(kind, cluster.hosts, root);
  if (count_of(cluster.sites) == 1 || (kind != Kind::allgather && kind != Kind::reduce_scatter)) return most;
  for (int site = 0; site < int(count_of(cluster.sites)); ++site) {
    std::set<int> hosts;
    for (size_t rank = 0; rank < cluster.hosts.size(); ++rank)
      if (cluster.sites[rank] == site) hosts.insert(cluster.hosts[rank]);
    const int next = (site + 1) % int(count_of(cluster.sites));
    const double unsent = double(std::ranges::count(cluster.sites, next)) / cluster.size();
    most = std::max(most, 1 - unsent / double(hosts.size()));
  }
  return most;
}

// Returns the job, whose whole array has about so many bytes, on the same side of kLong.
jobs::Job run_dense(Cluster& cluster, Kind kind, DType dtype, ReduceOp op, size_t bytes, bool uneven = false,
                    Algo algo = Algo::automatic) {
  const size_t unit = size_of(dtype) * size_t(has_chunks(kind) ? cluster.size() : 1);
  const size_t count = (bytes + (bytes < kLong ? 0 : unit - 1)) / unit;
  const jobs::Job job{kind, algo, dtype, op, count, uneven, count % 2 == 1};
  const jobs::Oracle oracle(cluster.size(), jobs::elements(cluster.size(), job), dtype, op);
  try {
    cluster.run([&](Communicator& comm) { jobs::run_job(comm, job, oracle, nullptr); });
  } catch (const Error& error) {
    CHECK(false, job.name(), " on", cluster.name(), ": ", error.what());
  }
  return job;
}

// Collects the ratios, so that a failure shows how often and how far a bound is exceeded.
struct Ratios {
  double worst = 0;
  int calls = 0, misses = 0;

  void add(double got, double bound, double limit, const std::string& what) {
    ++calls;
    if (bound > 0) worst = std::max(worst, got / bound);
    if (got > limit * bound && ++misses <= 20) std::printf("        %.2f times: %s\n", got / bound, what.c_str());
  }
  void check(const char* name) const {
    std::printf("        %s: at most %.3f times the bound in %d calls\n", name, worst, calls);
    CHECK(calls > 0 && misses == 0, name, ": ", misses, " calls exceed their limit");
  }
};

const unsigned kLayouts = kQuick ? 24 : 400;

TEST("long calls stay near the least bytes on every slow link") {
  Ratios on_hosts, on_sites;
  for (unsigned seed = 0; seed < kLayouts; ++seed) {
    std::mt19937 random(seed);
    Cluster cluster = random_cluster(random, 1 + seed % 8, 8, 3, {2e6, 0, false});
    for (Kind kind = Kind::allreduce; kind < Kind::barrier; kind = Kind(int(kind) + 1)) {
      const DType dtype = std::array{DType::f32, DType::bf16, DType::f16, DType::i64}[random() % 4];
      const ReduceOp op =
          !reduces(kind) ? ReduceOp::sum : std::array{ReduceOp::sum, ReduceOp::avg, ReduceOp::max}[random() % 3];
      const size_t bytes = kLong + (random() % 4 ? random() % (kLong << random() % 6) : 0);
      const jobs::Job job = run_dense(cluster, kind, dtype, op, bytes);
      const double whole = double(jobs::elements(cluster.size(), job) * size_of(dtype));
      const int root = int(job.count + 1) % cluster.size();
      const std::string what = job.name() + cluster.name();
      const std::vector<int> lone = cluster.lone_hosts();
      if (!lone.empty() && count_of(cluster.sites) == 3 && (kind == Kind::allreduce || kind == Kind::allgather)) {
        // The other links carry more, so that a lone host forwards nothing.
        for (const int host : lone) {
          const double own = double(std::ranges::count(cluster.hosts, host)) / cluster.size();
          on_sites.add(cluster.bytes_from(host), whole * (kind == Kind::allreduce ? 1 : 2 * own), kSlack, what);
        }
        for (const Groups* groups : {&cluster.hosts, &cluster.sites})
          on_hosts.add(cluster.load(*groups).bytes, 2 * whole, kSlack, what);
      } else {
        on_hosts.add(cluster.load(cluster.hosts).bytes, whole * host_bound_of(kind, cluster, root), kSlack, what);
        on_sites.add(cluster.load(cluster.sites).bytes, whole * bound_of(kind, cluster.sites, root), kSlack,
                     "site " + what);
      }
      if (has_chunks(kind) && random() % 4 == 0) run_dense(cluster, kind, dtype, op, bytes, true);
    }
  }
  on_sites.check("sites");
  on_hosts.check("hosts");
}

TEST("short calls send no more messages than with one rank on each host") {
  Ratios messages;
  for (unsigned seed = 0; seed < kLayouts; ++seed) {
    std::mt19937 random(seed);
    Cluster cluster = random_cluster(random, 1 + seed % 8, 8, 3), single = cluster.with_single_ranks();
    for (Kind kind = Kind::allreduce; kind <= Kind::barrier; kind = Kind(int(kind) + 1)) {
      const DType dtype = std::array{DType::f32, DType::bf16, DType::i64}[random() % 3];
      const size_t bytes = 512 + random() % ((kLong - 512) >> random() % 6);
      const bool uneven = has_chunks(kind) && kind != Kind::barrier && bytes < 1024 && dtype != DType::i64;
      const jobs::Job job = run_dense(cluster, kind, dtype, ReduceOp::sum, bytes, uneven);
      run_dense(single, kind, dtype, ReduceOp::sum, bytes, uneven);
      int bound = single.load(single.hosts).messages;
      if (kind == Kind::allreduce && bytes > 4 << 10) {  // Leaders sum in pairwise's order.
        run_dense(single, kind, dtype, ReduceOp::sum, bytes, uneven, Algo::pairwise);
        bound = std::max(bound, single.load(single.hosts).messages);
      }
      messages.add(cluster.load(cluster.hosts).messages, bound, 1, job.name() + cluster.name());
    }
  }
  messages.check("messages");
}

TEST("medium calls on equal hosts combine their messages to each other host, in any order of ranks") {
  for (const Groups& hosts : {Groups{0, 0, 1, 1, 2, 2, 3, 3}, Groups{0, 1, 2, 0, 1, 2}, Groups{0, 1, 0, 1, 0, 1}}) {
    Cluster cluster(hosts, {Groups(hosts.size())}, true);
    for (const Kind kind : {Kind::allgather, Kind::reduce_scatter, Kind::alltoall, Kind::gather, Kind::scatter}) {
      const jobs::Job job = run_dense(cluster, kind, DType::f32, ReduceOp::sum, 3 * kLong);
      const int messages = cluster.load(hosts).messages;
      // More than two ranks share an alltoall. Each sends one message, after their leader has compared the calls.
      const size_t each = hosts.size() / count_of(hosts), per_host = kind == Kind::alltoall && each > 2 ? each + 1 : 1;
      CHECK(messages == int(per_host * (count_of(hosts) - 1)), job.name(), cluster.name(), ": ", messages, " messages");
    }
  }
}

TEST("many hosts, and arrays of many blocks and rails, give the right results") {
  for (unsigned seed = 0; seed < kLayouts / 6; ++seed) {
    std::mt19937 random(seed);
    Cluster many = random_cluster(random, 9 + unsigned(random() % 32), 2, seed % 4 ? 2 : 40);
    for (Kind kind = Kind::allreduce; kind <= Kind::barrier; kind = Kind(int(kind) + 1))
      for (const size_t bytes : {size_t(1000), size_t(70'000)})
        run_dense(many, kind, seed % 2 ? DType::f32 : DType::bf16, ReduceOp::sum, bytes,
                  has_chunks(kind) && kind != Kind::barrier && random() % 2);
  }
  for (const bool shares_memory : {true, false}) {
    Cluster few({0, 1, 0, 1, 0}, {Groups(5)}, shares_memory);
    for (Kind kind = Kind::allreduce; kind <= Kind::reduce; kind = Kind(int(kind) + 1))
      run_dense(few, kind, DType::f64, ReduceOp::sum, 5 << 20);
  }
}

// Returns the elements of the whole array. Small integers pass through the codec with an error of under 1 %.
size_t run_encoded(Cluster& cluster, Kind kind, size_t count, const std::shared_ptr<codec::Codec>& codec) {
  const size_t ranks = size_t(cluster.size()), chunk = count / ranks, whole = chunk * ranks;
  const auto value = [](size_t rank, size_t i) { return float((rank * 7 + i) % 5 + i % 3); };
  cluster.run([&](Communicator& comm) {
    const size_t rank = size_t(comm.rank());
    std::vector<float> in(kind == Kind::allgather ? chunk : whole), out(kind == Kind::reduce_scatter ? chunk : whole);
    for (size_t i = 0; i < in.size(); ++i) in[i] = value(rank, i);
    Call call;
    call.kind = kind, call.compression.codec = codec;
    call.in = {reinterpret_cast<std::byte*>(in.data()), in.size(), DType::f32};
    call.out = {reinterpret_cast<std::byte*>(out.data()), out.size(), DType::f32};
    set_counts(call, comm.rank(), comm.size(), {}, {});
    comm.run(call);
    for (size_t i = 0; i < out.size(); i += 7) {
      float wanted = kind == Kind::allgather ? value(i / chunk, i % chunk) : 0;
      for (size_t peer = 0; peer < ranks && reduces(kind); ++peer)
        wanted += value(peer, i + (kind == Kind::allreduce ? 0 : rank * chunk));
      CHECK(std::abs(out[i] - wanted) <= 0.06f * float(reduces(kind) ? ranks : 1), name_of(kind), " on", cluster.name(),
            ": element ", i, " is ", out[i], ", wanted ", wanted);
    }
  });
  return whole;
}

// A reduce-scatter encodes each value once, so every group sends a chunk's owner a payload of its own. The largest of
// unequal groups thus receives more than bound_of(). docs/reference/algorithms.md states that limit.
double encoded_bound_of(Kind kind, const Groups& groups) {
  double most = bound_of(kind, groups, 0);
  for (int group = 0; kind == Kind::reduce_scatter && group < int(count_of(groups)); ++group)
    most = std::max(most,
                    double(count_of(groups) - 1) * double(std::ranges::count(groups, group)) / double(groups.size()));
  return most;
}

TEST("payloads of codecs cross the slowest links once") {
  Ratios bytes, messages;
  for (unsigned seed = 0; seed < kLayouts; ++seed) {
    std::mt19937 random(seed);
    Cluster cluster = random_cluster(random, 2 + seed % 7, 8, 3), single = cluster.with_single_ranks();
    const Groups& slowest = count_of(cluster.sites) > 1 ? cluster.sites : cluster.hosts;
    const auto codec = compressed::blocks(seed % 2 ? codec::ValueFormat::int8 : codec::ValueFormat::bf16);
    for (const Kind kind : {Kind::allreduce, Kind::reduce_scatter, Kind::allgather}) {
      const size_t count = run_encoded(cluster, kind, kLong + random() % (kLong << random() % 4), codec);
      const double whole = double(codec->most_bytes(count));
      const std::string what = concat(name_of(kind), " ", codec->describe(), "[", count, "]", cluster.name());
      if (cluster.lone_hosts().empty())
        bytes.add(cluster.load(slowest).bytes, whole * encoded_bound_of(kind, slowest), kSlack, what);
      for (const int host : cluster.lone_hosts()) {
        const double own = double(std::ranges::count(cluster.hosts, host)) / cluster.size();
        const double share = kind == Kind::allgather ? own * double(count_of(slowest) - 1) : 1;
        bytes.add(cluster.bytes_from(host), whole * share, kSlack, what);
      }
    }
    for (Cluster* each : {&cluster, &single}) run_encoded(*each, Kind::allreduce, 1000, codec);
    messages.add(cluster.load(cluster.hosts).messages, single.load(single.hosts).messages, 1, cluster.name());
  }
  messages.check("messages");
  bytes.check("bytes");
}

TEST("a codec is used inside found sites too, unless they are much faster than their links") {
  const auto codec = compressed::blocks(codec::ValueFormat::int8);
  for (const double speedup : {2.0, 64.0}) {
    Cluster cluster({0, 1, 2, 3}, {{0, 0, 1, 1}, false, false, speedup}, true);
    const size_t count = run_encoded(cluster, Kind::allreduce, 1 << 16, codec);
    CHECK((cluster.load(cluster.hosts).bytes > 4.0 * double(count)) == (speedup > 4), "at a speedup of ", speedup);
  }
}

// The hosts and the sites of the ranks.
const std::pair<Groups, Groups> kWithSlowHosts[] = {
    {{0, 1, 2}, {0, 0, 1}},
    {{0, 1, 2, 3}, {0, 1, 1, 1}},
    {{0, 1, 2, 3}, {0, 1, 0, 2}},
    {{0, 0, 1, 1, 2, 2}, {0, 0, 1, 1, 0, 0}},
    {{0, 1, 0, 2, 3, 2, 4}, {0, 0, 0, 1, 2, 1, 0}},
    {{0, 1, 2, 3, 4, 5, 6, 7}, {0, 0, 1, 0, 0, 0, 2, 0}},
};

compressed::Result run_with_feedback(Cluster& cluster, const compressed::Wanted& wanted) {
  compressed::Result result;
  cluster.run_all([&] { result = compressed::run_on(cluster.comms, wanted); });
  const int ranks = cluster.size();
  const std::string what = concat(wanted.codec->describe(), "[", wanted.count, "]", cluster.name());
  compressed::check_agreement(result, what);
  compressed::check_conserved(result, compressed::exact_sum(ranks, wanted.count), ranks, compressed::rounding(ranks),
                              what);
  return result;
}

TEST("a slow host sends one payload of every codec, and residuals keep what is lost") {
  constexpr size_t kCount = 100'003;
  Ratios bytes;
  for (size_t turn = 0; const auto& [hosts, sites] : kWithSlowHosts)
    for (const auto& [name, codec] : compressed::all_codecs()) {
      if (kQuick && ++turn % 3) continue;
      Cluster cluster(hosts, {.site_of = sites, .link = {2e6, 0, false}}, true);
      compressed::Wanted wanted{.codec = codec, .count = kCount, .op = ReduceOp::avg};
      run_with_feedback(cluster, wanted);
      // Tiles are never summed on their way. Top-k first agrees on its chunks, with up to 4096 counters on each rail.
      const codec::Properties properties = codec->properties();
      const double payloads = properties.tile ? double(count_of(sites) - 1) : 1;
      const double counters = properties.allreduce == codec::Allreduce::top_k ? 8 << 10 : 0;
      for (const int host : cluster.lone_hosts())
        bytes.add(cluster.bytes_from(host), payloads * double(codec->estimated_bytes(kCount)) + counters, kSlack,
                  name + cluster.name());
      wanted.count = 2, wanted.intra_node = true;  // Some owners get no element.
      run_with_feedback(cluster, wanted);
    }
  bytes.check("bytes");
}

TEST("with slow hosts, named and found sites give the same bits and bytes") {
  for (const auto& [hosts, sites] : kWithSlowHosts)
    for (const double round_trip : {0.0, 0.064}) {
      std::vector<compressed::Result> results;
      for (const double speedup : {2.0, HUGE_VAL}) {
        Cluster cluster(hosts, {.site_of = sites, .site_speedup = speedup, .link = {2e6, round_trip, false}}, true);
        const auto codec = compressed::blocks(codec::ValueFormat::int8);
        results.push_back(run_with_feedback(cluster, {.codec = codec, .count = 70'000, .op = ReduceOp::avg}));
        for (const int host : cluster.lone_hosts())
          CHECK(cluster.bytes_from(host) < kSlack * double(codec->most_bytes(70'000)), cluster.name());
      }
      CHECK(compressed::same_bits(results[0].out[0], results[1].out[0]), "on ", hosts.size(), " ranks");
      CHECK(results[0].wire_bytes == results[1].wire_bytes, "on ", hosts.size(), " ranks");
    }
}

TEST("sites on a distant link give the right results") {
  for (unsigned seed = 0; seed < kLayouts; ++seed) {
    std::mt19937 random(seed);
    Cluster cluster = random_cluster(random, 3 + seed % 6, 3, 3, {2e6, 0.032, false});
    for (const Kind kind : {Kind::allreduce, Kind::reduce_scatter, Kind::allgather}) {
      const DType dtype = std::array{DType::f32, DType::bf16, DType::i64}[random() % 3];
      const ReduceOp op = reduces(kind) && random() % 2 ? ReduceOp::avg : ReduceOp::sum;
      run_dense(cluster, kind, dtype, op, kLong + random() % (kLong << 5), has_chunks(kind) && random() % 2);
    }
  }
}

TEST("a slow host among distant ones sends its array once, and a call's rounds do not grow with the hosts") {
  constexpr size_t kBytes = 64 << 10;  // This is one block.
  const auto rounds_of = [&](Kind kind, size_t hosts) {
    Groups each(hosts, 0), sites = each;
    std::iota(each.begin(), each.end(), 0);
    sites.back() = 1;
    Cluster cluster(each, {.site_of = sites, .link = {2e6, 0.032, false}}, false, 0.032);
    run_dense(cluster, kind, DType::f32, ReduceOp::sum, kBytes);
    CHECK(cluster.bytes_from(each.back()) < kSlack * kBytes, name_of(kind), " on ", hosts, " hosts");
    return cluster.rounds();
  };
  for (const Kind kind : {Kind::allreduce, Kind::reduce_scatter, Kind::allgather})
    CHECK(rounds_of(kind, 8) <= rounds_of(kind, 4), name_of(kind), ": ", rounds_of(kind, 8), ", ", rounds_of(kind, 4));
  // A sum and its result take one step each. An allgather crosses a site, the slow link, and a site.
  CHECK(rounds_of(Kind::allreduce, 8) <= rounds_of(Kind::allgather, 8));
}

TEST("many lone hosts own no chunk only if they are near, since distance alone may have divided them") {
  const auto codec = compressed::blocks(codec::ValueFormat::int8);
  for (const double round_trip : {0.008, 0.016}) {
    Cluster cluster({0, 1, 2, 3, 4}, {.site_of = {0, 0, 1, 2, 3}, .link = {2e6, round_trip, false}}, true);
    const double payload = double(codec->most_bytes(run_encoded(cluster, Kind::allreduce, 1 << 16, codec)));
    const double wanted = round_trip < 0.016 ? 3 : 1.5, got = cluster.load(cluster.sites).bytes / payload;
    CHECK(std::abs(got - wanted) < 0.1, "the busiest site sent ", got, " payloads, wanted ", wanted);
  }
}

}  // namespace
