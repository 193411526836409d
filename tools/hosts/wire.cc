// Joins hosts by long lines: a switch in user space that delays and loses packets, as few kernels have netem.
//   wire NAME COUNT BITS DELAY LOSS [UP:DOWN:QUEUE...]
//   in bits a second, seconds one way and a share of packets: wire lab 4 1e9 0.025 0.001
// The network namespaces NAME0, NAME1, ... get an interface eth0 each, by which they reach each other. It prints
// "ready" and carries packets until it is killed. Each host has a line up and a line down, with queues that hold what
// the line carries in a round trip, but at least 128 KiB. UP:DOWN:QUEUE gives a host other rates, and queues of so many
// seconds.
#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sched.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <optional>
#include <random>
#include <string>
#include <vector>

namespace {

constexpr size_t kEthernet = 14, kAddress = 5;  // bytes of its head; where a host's number is in it
constexpr double kLeastQueue = 128 << 10;
constexpr int kBurst = 64;  // packets taken from a host before others have their turn

double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

[[noreturn]] void fail(const std::string& what) {
  std::perror(("wire: " + what).c_str());
  std::exit(1);
}

// What stands before a packet, and says how the kernel has left it (struct virtio_net_hdr, whose header is not C++).
struct Head {
  uint8_t flags, kind;
  uint16_t head_bytes;
  uint16_t segment;  // bytes of payload in each of several; 0: it is one
  uint16_t sum_begin, sum_at;
};
static_assert(sizeof(Head) == 10);

// As the kernel hands it over: several segments of one connection may come as one.
class Packet {
 public:
  Packet(const std::byte* bytes, size_t count) : bytes_(bytes, bytes + count) {}

  const std::vector<std::byte>& bytes() const { return bytes_; }
  int receiver() const { return int(frame()[kAddress]) - 1; }
  bool for_all() const { return (frame()[0] & std::byte{1}) != std::byte{0}; }

  size_t segments() const { return head().segment ? (payload() + head().segment - 1) / head().segment : 1; }
  // Bytes on the line.
  size_t weight() const { return bytes_.size() - sizeof(Head) + (segments() - 1) * heads(); }

  // Segments from `first` up to `last`, of several.
  Packet part(size_t first, size_t last) const {
    const size_t size = head().segment, begin = first * size, end = std::min(last * size, payload());
    const size_t skipped = sizeof(Head) + heads();
    Packet part(bytes_.data(), skipped);
    part.bytes_.insert(part.bytes_.end(), bytes_.begin() + ptrdiff_t(skipped + begin),
                       bytes_.begin() + ptrdiff_t(skipped + end));
    if (last - first == 1) part.head().kind = 0, part.head().segment = 0;
    auto& ip = *reinterpret_cast<iphdr*>(part.bytes_.data() + sizeof(Head) + kEthernet);
    auto& tcp = *reinterpret_cast<tcphdr*>(reinterpret_cast<std::byte*>(&ip) + ip.ihl * 4);
    tcp.seq = htonl(ntohl(tcp.seq) + uint32_t(begin));
    if (end < payload()) tcp.fin = tcp.psh = 0;
    ip.tot_len = htons(uint16_t(part.bytes_.size() - sizeof(Head) - kEthernet));
    ip.id = htons(uint16_t(ntohs(ip.id) + first));
    ip.check = 0;
    uint32_t sum = 0;
    for (int i = 0; i < ip.ihl * 2; ++i) sum += reinterpret_cast<const uint16_t*>(&ip)[i];
    while (sum >> 16) sum = (sum & 0xffff) + (sum >> 16);
    ip.check = uint16_t(~sum);
    return part;
  }

 private:
  Head& head() { return *reinterpret_cast<Head*>(bytes_.data()); }
  const Head& head() const { return *reinterpret_cast<const Head*>(bytes_.data()); }
  const std::byte* frame() const { return bytes_.data() + sizeof(Head); }
  // Of Ethernet, IP and TCP, where there are several segments.
  size_t heads() const {
    if (!head().segment) return 0;
    const auto& ip = *reinterpret_cast<const iphdr*>(frame() + kEthernet);
    const auto& tcp = *reinterpret_cast<const tcphdr*>(frame() + kEthernet + ip.ihl * 4);
    return kEthernet + size_t(ip.ihl + tcp.doff) * 4;
  }
  size_t payload() const { return bytes_.size() - sizeof(Head) - heads(); }

  std::vector<std::byte> bytes_;
};

// One direction of a host's line.
class Line {
 public:
  Line(double rate, double queue) : rate_(rate), queue_(queue) {}
  // When a packet that comes at `time` has left it; none if the queue is full.
  std::optional<double> leaves(double time, size_t bytes) {
    free_ = std::max(free_, time);
    if ((free_ - time) * rate_ > queue_) return {};
    return free_ += double(bytes) / rate_;
  }

 private:
  const double rate_, queue_;  // bytes a second, bytes
  double free_ = 0;
};

// In a namespace, which this process leaves again.
int make_interface(const std::string& space, int home) {
  const int there = open(("/var/run/netns/" + space).c_str(), O_RDONLY | O_CLOEXEC);
  if (there < 0 || setns(there, CLONE_NEWNET) != 0) fail(space);
  close(there);
  const int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK | O_CLOEXEC);
  ifreq request{};
  std::strcpy(request.ifr_name, "eth0");
  request.ifr_flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR;
  if (fd < 0 || ioctl(fd, TUNSETIFF, &request) != 0) fail("/dev/net/tun");
  if (ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4) != 0) fail("TUNSETOFFLOAD");
  if (setns(home, CLONE_NEWNET) != 0) fail("setns");
  return fd;
}

class Switch {
 public:
  Switch(const std::string& name, std::vector<Line> up, std::vector<Line> down, double delay, double loss)
      : delay_(delay), loss_(loss), up_(std::move(up)), down_(std::move(down)) {
    const int home = open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC);
    for (size_t i = 0; i < up_.size(); ++i)
      hosts_.push_back({make_interface(name + std::to_string(i), home), POLLIN, 0});
    close(home);
  }

  void run() {
    for (;;) {
      const double wait = flying_.empty() ? 1 : std::max(0.0, flying_.begin()->first - now());
      const timespec most{time_t(wait), long(std::fmod(wait, 1) * 1e9)};
      ppoll(hosts_.data(), hosts_.size(), &most, nullptr);
      for (size_t host = 0; host < hosts_.size(); ++host)
        if (hosts_[host].revents & POLLIN) take(host);
      while (!flying_.empty() && flying_.begin()->first <= now()) land();
    }
  }

 private:
  struct Flight {
    Packet packet;
    size_t to;
    bool down;  // has it passed the line to its receiver?
  };

  void take(size_t from) {
    static std::byte buffer[1 << 17];
    for (int i = 0; i < kBurst; ++i) {
      const ssize_t got = read(hosts_[from].fd, buffer, sizeof buffer);
      if (got <= 0) return;
      Packet packet(buffer, size_t(got));
      const std::optional<double> left = up_[from].leaves(now(), packet.weight());
      if (!left) continue;
      if (const size_t to = size_t(packet.receiver()); !packet.for_all()) {
        if (to < hosts_.size()) send(std::move(packet), to, *left + delay_);
        continue;
      }
      for (size_t to = 0; to < hosts_.size(); ++to)
        if (to != from) send(packet, to, *left + delay_);
    }
  }

  // Without the segments that are lost.
  void send(Packet packet, size_t to, double arrival) {
    const size_t segments = packet.segments();
    if (loss_ == 0) {
      flying_.emplace(arrival, Flight{std::move(packet), to, false});
      return;
    }
    size_t first = 0;
    for (size_t i = 0; i <= segments; ++i) {
      const bool lost = i < segments && std::uniform_real_distribution()(random_) < loss_;
      if (!lost && i < segments) continue;
      if (first == 0 && i == segments)
        flying_.emplace(arrival, Flight{packet, to, false});
      else if (first < i)
        flying_.emplace(arrival, Flight{packet.part(first, i), to, false});
      first = i + 1;
    }
  }

  void land() {
    auto node = flying_.extract(flying_.begin());
    Flight& flight = node.mapped();
    if (flight.down) {
      const std::vector<std::byte>& bytes = flight.packet.bytes();
      [[maybe_unused]] const ssize_t put = write(hosts_[flight.to].fd, bytes.data(), bytes.size());  // or it is lost
      return;
    }
    const std::optional<double> left = down_[flight.to].leaves(node.key(), flight.packet.weight());
    if (!left) return;
    node.key() = *left;
    flight.down = true;
    flying_.insert(std::move(node));
  }

  const double delay_, loss_;
  std::vector<Line> up_, down_;
  std::vector<pollfd> hosts_;
  std::multimap<double, Flight> flying_;  // by the time of what happens to them next
  std::mt19937 random_{1};
};

int usage() {
  std::fprintf(stderr, "usage: wire NAME COUNT BITS DELAY LOSS [UP:DOWN:QUEUE...]\n");
  return 2;
}

}  // namespace

int main(int argc, char** argv) {
  if (argc < 6) return usage();
  const double rate = std::atof(argv[3]) / 8, delay = std::atof(argv[4]);
  std::vector<Line> up, down;
  for (int host = 0; host < std::atoi(argv[2]); ++host) {
    if (6 + host >= argc) {
      up.emplace_back(rate, std::max(kLeastQueue, rate * 2 * delay));
      down.push_back(up.back());
      continue;
    }
    double up_bits = 0, down_bits = 0, queue = 0;
    if (std::sscanf(argv[6 + host], "%lf:%lf:%lf", &up_bits, &down_bits, &queue) != 3) return usage();
    up.emplace_back(up_bits / 8, up_bits / 8 * queue);
    down.emplace_back(down_bits / 8, down_bits / 8 * queue);
  }
  Switch wire(argv[1], std::move(up), std::move(down), delay, std::atof(argv[5]));
  const sched_param urgent{.sched_priority = 1};  // where it may, before those whom it serves
  sched_setscheduler(0, SCHED_RR, &urgent);
  prctl(PR_SET_TIMERSLACK, 1);
  std::puts("ready");
  std::fflush(stdout);
  wire.run();
}
