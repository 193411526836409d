#include "transport/tcp/dial.h"

#include <poll.h>

#include <cstring>
#include <memory>
#include <optional>

#include "core/error.h"
#include "core/interrupt.h"

namespace pycoll::tcp {
namespace {

constexpr double kAnswer = 2;    // seconds that an address gets before the next is tried
constexpr double kPause = 0.05;  // between two attempts, where nobody listens yet
constexpr int kTurn = 10;        // milliseconds between two looks at all of them

// One callee, until it has answered.
class Call {
 public:
  Call(const Callee& callee, Authenticator& authenticator) : callee_(callee), authenticator_(authenticator) {}

  int rank() const { return callee_.rank; }
  const Address& address() const { return *address_; }
  const std::string& trouble() const { return trouble_; }
  Socket& socket() { return socket_; }
  // What to poll for.
  short awaits() const { return greeted_ ? POLLIN : POLLOUT; }

  // True once the callee has answered.
  bool advance(bool is_ready) {
    if (!socket_) {
      if (next_.passed()) begin();
      return false;
    }
    try {
      if (is_ready && step()) return true;
    } catch (const Socket::Broken& error) {
      give_up(error.what());
      return false;
    }
    if (socket_ && until_.passed()) give_up("no answer");
    return false;
  }

 private:
  void begin() {
    const std::vector<std::string>& hosts = callee_.place.hosts;
    address_.emplace(hosts[turn_++ % hosts.size()], callee_.place.port);
    until_ = Deadline::after(kAnswer);
    greeted_ = false;
    got_ = 0;
    try {
      socket_ = Socket::connect(*address_);
    } catch (const Socket::Broken& error) {
      give_up(error.what());
    }
  }

  bool step() {
    if (!greeted_) {
      if (const int error = socket_.error()) throw Socket::Broken{error};
      hello_ = authenticator_.sign({}, rank());
      const iovec from[] = {{&hello_, sizeof hello_}};
      greeted_ = socket_.write(from) == sizeof hello_;
      return false;
    }
    const iovec to[] = {{reinterpret_cast<std::byte*>(&answer_) + got_, sizeof answer_ - got_}};
    const auto got = socket_.read(to);
    if (!got) return false;
    got_ += *got;
    if (*got == 0 || (got_ == sizeof answer_ && !authenticator_.is_answer(answer_, hello_))) {
      give_up("somebody else answers there, who does not have this job's key");
      return false;
    }
    return got_ == sizeof answer_;
  }

  void give_up(const std::string& why) {
    trouble_ = concat(address_->text(), ": ", why);
    socket_.close();
    // All addresses in turn, then a pause.
    next_ = Deadline::after(turn_ % callee_.place.hosts.size() ? 0 : kPause);
  }

  const Callee& callee_;
  Authenticator& authenticator_;
  Hello hello_{}, answer_{};
  std::optional<Address> address_;
  Socket socket_;
  size_t turn_ = 0, got_ = 0;
  bool greeted_ = false;
  Deadline next_ = Deadline::after(-1), until_ = next_;
  std::string trouble_ = "not tried";
};

}  // namespace

void dial(const std::vector<Callee>& callees, Authenticator& authenticator,
          const std::function<void(int rank, Socket, const Address&)>& made, Deadline deadline) {
  std::vector<std::unique_ptr<Call>> calls;
  for (const Callee& callee : callees) calls.push_back(std::make_unique<Call>(callee, authenticator));
  while (!calls.empty()) {
    std::vector<pollfd> entries;
    for (const auto& call : calls) entries.push_back({call->socket().fd(), call->awaits(), 0});
    ::poll(entries.data(), entries.size(), kTurn);
    for (size_t i = calls.size(); i-- > 0;) {
      if (!calls[i]->advance(entries[i].revents != 0)) continue;
      made(calls[i]->rank(), std::move(calls[i]->socket()), calls[i]->address());
      calls.erase(calls.begin() + ptrdiff_t(i));
    }
    poll_interrupt();
    if (!deadline.passed()) continue;
    for (const Callee& callee : callees)
      for (const auto& call : calls)
        PYCOLL_CHECK_AS(TransportError, call->rank() != callee.rank, "init: rank ", authenticator.rank(),
                        " cannot reach rank ", callee.rank, " on host ", callee.place.name, " (", call->trouble(), ")");
  }
}

}  // namespace pycoll::tcp
