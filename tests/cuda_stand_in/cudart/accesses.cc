#include "accesses.h"

#include <atomic>
#include <ranges>

#include "interface.h"
#include "runtime.h"

namespace stand_in {
namespace {

std::atomic<uint64_t> bus_bytes[2];  // read, written

bool writes(Access how) {
  return how == Access::write || how == Access::atomic_write;
}
bool is_atomic(Access how) {
  return how == Access::atomic_read || how == Access::atomic_write;
}

bool is_before(const Operation& first, const Operation& second) {
  return second.clock.at(first.line) >= first.number;
}

const char* name_of(Access how) {
  return writes(how) ? "written" : "read";
}

}  // namespace

// Afterwards no span reaches across `at`.
void Accesses::split(uintptr_t at) {
  const auto behind = spans_.lower_bound(at);
  if (behind == spans_.begin()) return;
  Span& before = std::prev(behind)->second;
  if (before.end <= at) return;
  spans_.emplace_hint(behind, at, before);
  before.end = at;
}

void Accesses::add(Span& span, uintptr_t begin, const Past& now) {
  for (const Past& then : std::views::reverse(span.past)) {
    const bool harmless = (!writes(then.how) && !writes(now.how)) || (is_atomic(then.how) && is_atomic(now.how));
    if (harmless || is_before(*then.by, *now.by) || is_before(*now.by, *then.by)) continue;
    report(text("nothing orders two uses of ", span.end - begin, " bytes at ", reinterpret_cast<void*>(begin),
                ": they are ", name_of(then.how), " by ", then.by->call.name, " and ", name_of(now.how), " by ",
                now.by->call.name, " on another stream"),
           {then.by->call, now.by->call});
  }
  if (now.how == Access::write) {
    span.past.clear();  // who is behind this is behind them
  } else {
    std::erase_if(span.past, [&](const Past& then) { return then.how == now.how && then.by->line == now.by->line; });
  }
  span.past.push_back(now);
}

void Accesses::add(uintptr_t begin, uintptr_t end, Access how) {
  const Ticket operation = current_operation();
  if (!operation || begin == end) return;
  const Past now{how, operation};
  const std::lock_guard lock(mutex_);
  split(begin), split(end);
  auto next = spans_.lower_bound(begin);
  for (uintptr_t at = begin; at < end; ++next) {
    if (next == spans_.end() || next->first > at) {  // nobody used this before
      const uintptr_t until = next == spans_.end() ? end : std::min(end, next->first);
      next = spans_.emplace_hint(next, at, Span{until, {}});
    }
    add(next->second, next->first, now);
    at = next->second.end;
    if (next == spans_.begin()) continue;
    const auto before = std::prev(next);
    if (before->second.end != next->first || before->second.past != next->second.past) continue;
    before->second.end = at;
    spans_.erase(next);
    next = before;
  }
}

void Accesses::forget(uintptr_t begin, uintptr_t end) {
  const std::lock_guard lock(mutex_);
  split(begin), split(end);
  spans_.erase(spans_.lower_bound(begin), spans_.lower_bound(end));
  words_.erase(words_.lower_bound(begin), words_.lower_bound(end));
}

void Accesses::release(uintptr_t word) {
  const std::lock_guard lock(mutex_);
  words_[word].join(current_operation()->clock);
}

void Accesses::acquire(uintptr_t word) {
  const std::lock_guard lock(mutex_);
  if (const auto found = words_.find(word); found != words_.end()) current_operation()->clock.join(found->second);
}

void note(const void* at, size_t bytes, Access how) {
  if (!settings().races) return;
  const auto begin = reinterpret_cast<uintptr_t>(at);
  if (const auto found = runtime().memory.find_open(begin); found && found->shared) return;
  runtime().accesses.add(begin, begin + bytes, how);
}

void note_bus(size_t bytes, Access how) {
  bus_bytes[writes(how)] += bytes;
}

}  // namespace stand_in

uint64_t stand_in_bus_bytes(bool to_host) {
  return stand_in::bus_bytes[to_host];
}
