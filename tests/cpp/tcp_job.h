// Ranks as threads of the test, each with a TCP link of its own.
#pragma once
#include <memory>
#include <vector>

#include "threads.h"
#include "transport/tcp/tcp.h"

namespace tcp_job {

using namespace pycoll;

inline const tcp::Key kKey{std::byte{1}, std::byte{2}, std::byte{3}};
inline const std::vector<std::string> kLoopback{"127.0.0.1"};

struct Job {
  explicit Job(int ranks, double silence = 60) : links(size_t(ranks)) {
    std::vector<tcp::Place> places;
    for (int rank = 0; rank < ranks; ++rank) {
      links[size_t(rank)] = std::make_shared<TcpLink>(kKey, rank, ranks, silence, kLoopback);
      places.push_back({"here", {"127.0.0.1"}, links[size_t(rank)]->port()});
    }
    threads::run(ranks, [&](int rank) { links[size_t(rank)]->connect(places, Deadline::after(20)); });
  }

  // One more group of all ranks, which take the way between them for so long a one.
  std::vector<std::shared_ptr<Transport>> transports(double round_trip = 0) {
    std::vector<LinkAddress> addresses;
    for (const auto& link : links) addresses.push_back({link->rank(), link->new_inbox()});
    std::vector<std::shared_ptr<Transport>> all;
    for (const auto& link : links)
      all.push_back(std::make_shared<TcpTransport>(link, link->rank(), threads::members(0, int(links.size())),
                                                   addresses, nullptr, true, round_trip));
    return all;
  }
  std::vector<std::shared_ptr<Communicator>> communicators(double round_trip = 0) {
    std::vector<std::shared_ptr<Communicator>> all;
    Options options;
    options.timeout = 20;
    for (int rank = 0; rank < int(links.size()); ++rank) options.node_of.push_back(rank);
    for (const auto& transport : transports(round_trip))
      all.push_back(std::make_shared<Communicator>(nullptr, transport, options));
    return all;
  }

  std::vector<std::shared_ptr<TcpLink>> links;
};

inline void sum(Communicator& comm, size_t count) {
  std::vector<float> x(count);
  for (size_t i = 0; i < count; ++i) x[i] = float(i % 97 + size_t(comm.rank()));
  Call call;
  call.kind = Kind::allreduce;
  call.in = {reinterpret_cast<const std::byte*>(x.data()), count, DType::f32};
  call.out = {reinterpret_cast<std::byte*>(x.data()), count, DType::f32};
  comm.run(call);
  const int n = comm.size();
  for (size_t i = 0; i < count; ++i)
    PYCOLL_CHECK_AS(Error, x[i] == float(size_t(n) * (i % 97) + size_t(n * (n - 1) / 2)), "element ", i, " is ", x[i]);
}

}  // namespace tcp_job
