#include "transport/tcp/link/routes.h"

#include <algorithm>
#include <span>

#include "core/error.h"

namespace pycoll::tcp {
namespace {

constexpr double kMuteFactor = 3;  // A host that accepts the connection is likely the right one, with a busy rank.

}  // namespace

void Routes::set_place(Place place, std::vector<std::string> interfaces) {
  place_ = std::move(place);
  interfaces_ = std::move(interfaces);
  order_addresses();
}

// The system may have given a rank's call a source address at which that rank does not listen.
void Routes::order_addresses() {
  if (!has_place()) return;
  addresses_.clear();
  const auto add = [this](const Address& address) {
    if (std::ranges::find(addresses_, address) == addresses_.end()) addresses_.push_back(address);
  };
  if (verified_) add(*verified_);
  if (!caller_.empty() && place_.prefix.empty() && std::ranges::find(place_.unbound, caller_) == place_.unbound.end())
    add({caller_, place_.port});
  std::ranges::for_each(place_.named, add);
  preferred_ = addresses_.size();
  for (const std::string& host : place_.hosts) add({host, place_.port});
}

// Interfaces of both sides are paired in the order in which they were named. A route that is named, or has worked, gets
// every second attempt; the others take over when it is down.
Route Routes::route(size_t attempt, std::optional<size_t> stream) const {
  const auto all = std::span(addresses_).first(place_.named.empty() || fallback_ ? addresses_.size() : preferred_);
  if (stream && (!interfaces_.empty() || !place_.rails.empty())) {
    if (attempt % 2) return {all[attempt / 2 % all.size()]};
    return {place_.rails.empty() ? all.front() : Address(place_.rails[*stream % place_.rails.size()], place_.port),
            interfaces_.empty() ? "" : interfaces_[*stream % interfaces_.size()]};
  }
  if (!verified_ && fallback_ && attempt >= *fallback_) return {all[(preferred_ + attempt - *fallback_) % all.size()]};
  if (!verified_ || all.size() == 1) return {all[attempt % all.size()]};
  return {attempt % 2 ? all[1 + attempt / 2 % (all.size() - 1)] : all.front()};
}

bool Routes::is_trusted() const {
  const auto has_caller = [this](const auto& hosts) { return std::ranges::find(hosts, caller_) != hosts.end(); };
  return verified_ ||
         (!undialable_ && (!place_.prefix.empty() || has_caller(place_.hosts) || has_caller(place_.unbound)));
}

void Routes::note_attempt(size_t attempt, double now, double patience) {
  if (place_.named.empty() || has_opened_ || fallback_) return;
  if (!first_dial_) first_dial_ = now;
  // One failure says nothing, however long it took: this process may have been stopped.
  const size_t least = patience > 0 ? 2 : 1;
  if (attempt >= least && now - *first_dial_ >= patience * (was_mute_ ? kMuteFactor : 1)) fallback_ = attempt;
}

void Routes::note_failure(const Dial& dial) {
  troubles_[dial.route().to.text()] = dial.trouble();
  was_mute_ |= dial.why() == Dial::Why::mute;
}

void Routes::note_answer(const Route& route) {
  if (fallback_ && size_t(std::ranges::find(addresses_, route.to) - addresses_.begin()) >= preferred_) {
    const std::string named = place_.named.front().text();
    detour_ =
        concat("data for host ", place_.name, " go to ", route.to.host(), ", outside the job's network (",
               troubles_.contains(named) ? troubles_.at(named) : named + ": large packets do not get through", ")");
  }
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
