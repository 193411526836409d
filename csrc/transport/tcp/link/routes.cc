#include "transport/tcp/link/routes.h"

#include <algorithm>

namespace pycoll::tcp {

void Routes::set_place(Place place, std::vector<std::string> interfaces) {
  place_ = std::move(place);
  interfaces_ = std::move(interfaces);
  order_addresses();
}

// The system may have given a rank's call a source address at which that rank does not listen.
void Routes::order_addresses() {
  if (!has_place()) return;
  std::vector<std::string> hosts;
  const auto add = [&](const std::string& host) {
    if (std::ranges::find(hosts, host) == hosts.end()) hosts.push_back(host);
  };
  if (verified_) add(verified_->host());
  if (!caller_.empty() && place_.prefix.empty() && std::ranges::find(place_.unbound, caller_) == place_.unbound.end())
    add(caller_);
  std::ranges::for_each(place_.hosts, add);
  addresses_.clear();
  for (const std::string& host : hosts) addresses_.emplace_back(host, place_.port);
}

// Interfaces of both sides are paired in the order in which they were named. A way that is named, or has worked, gets
// every second attempt; the others take over when it is down.
Route Routes::route(size_t attempt, std::optional<size_t> stream) const {
  const std::vector<Address>& all = addresses_;
  if (stream && (!interfaces_.empty() || !place_.rails.empty())) {
    if (attempt % 2) return {all[attempt / 2 % all.size()]};
    return {place_.rails.empty() ? all.front() : Address(place_.rails[*stream % place_.rails.size()], place_.port),
            interfaces_.empty() ? "" : interfaces_[*stream % interfaces_.size()]};
  }
  if (!verified_ || all.size() == 1) return {all[attempt % all.size()]};
  return {attempt % 2 ? all[1 + attempt / 2 % (all.size() - 1)] : all.front()};
}

bool Routes::is_trusted() const {
  const auto has_caller = [this](const auto& hosts) { return std::ranges::find(hosts, caller_) != hosts.end(); };
  return verified_ ||
         (!undialable_ && (!place_.prefix.empty() || has_caller(place_.hosts) || has_caller(place_.unbound)));
}

void Routes::note_answer(const Route& route) {
  troubles_.clear();
  if (verified_ || !route.interface.empty()) return;
  verified_ = route.to;
  order_addresses();
}

void Routes::note_caller(const Address& source, bool outran) {
  undialable_ |= outran;
  if (!caller_.empty()) return;
  caller_ = source.host();
  order_addresses();
}

std::string Routes::troubles() const {
  std::string text;
  for (const Address& address : addresses_)
    if (const auto found = troubles_.find(address.text()); found != troubles_.end())
      text += (text.empty() ? "" : "; ") + found->second;
  return text;
}

}  // namespace pycoll::tcp
