#include "comm/mismatch.h"

#include <algorithm>
#include <cstring>
#include <string_view>
#include <unordered_map>

#include "algo/collectives.h"
#include "algo/select.h"

namespace pycoll {
namespace {

constexpr size_t kTextBytes = 384;
constexpr size_t kMostGroups = algo::kFewRanks;  // the most groups of ranks that an error message names
constexpr uint64_t kRefusal = 0;                 // replaces the hash of a call with invalid arguments

// Returns the FNV-1a hash of the text, which is never kRefusal.
uint64_t hash_of_text(std::string_view text) {
  uint64_t hash = 1469598103934665603u;
  for (const char letter : text) hash = (hash ^ uint8_t(letter)) * 1099511628211u;
  return hash | 1;
}

// Groups the ranks by hash, in the order of their first ranks. If some had invalid arguments, returns only the first of
// those.
std::vector<std::vector<int>> groups_of(const std::vector<uint64_t>& hashes) {
  std::vector<std::vector<int>> groups;
  std::unordered_map<uint64_t, size_t> places;
  for (size_t rank = 0; rank < hashes.size(); ++rank) {
    if (hashes[rank] == kRefusal) return {{int(rank)}};
    const size_t place = places.try_emplace(hashes[rank], places.size()).first->second;
    groups.resize(places.size());
    groups[place].push_back(int(rank));
  }
  return groups;
}

// Formats a list of ranks, as in "rank 3" or "ranks 0-2, 5".
std::string name(const std::vector<int>& ranks) {
  std::string text;
  for (size_t first = 0, last; first < ranks.size(); first = last + 1) {
    for (last = first; last + 1 < ranks.size() && ranks[last + 1] == ranks[last] + 1;) ++last;
    text += concat(text.empty() ? "" : ", ", ranks[first]);
    if (last > first) text += concat(last > first + 1 ? "-" : ", ", ranks[last]);
  }
  return concat(ranks.size() == 1 ? "rank " : "ranks ", text);
}

void put(std::byte* field, size_t bytes, const std::string& text) {
  const size_t count = std::min(text.size(), bytes - 1);
  std::memcpy(field, text.data(), count);
  field[count] = std::byte(0);
}

// Formats the first eight counts of a layout, as in "[3, 0, 5]".
std::string list_of(const Layout& layout) {
  std::string text;
  for (size_t i = 0; i < std::min(layout.size(), size_t(8)); ++i) text += concat(i ? ", " : "", layout[i].count);
  return concat("[", text, layout.size() > 8 ? ", ...]" : "]");
}

// Describes this rank's call, including the details that its signature only hashes.
std::string text_of(const Call& call, const Signature& signature) {
  if (call.kind == Kind::none) return call.site();
  std::string text = describe(signature);
  if (call.uneven && call.kind != Kind::alltoall) text += " counts " + list_of(call.layout);
  if (call.compression.codec)
    text += concat(" codec ", call.compression.codec->describe(), call.compression.intra_node ? " intra_node" : "",
                   call.compression.step ? concat(" step ", *call.compression.step) : "");
  return text;
}

// Waits until all ranks know the error, because a rank that raises may end the job at once.
void barrier_before_raising(Net& net) {
  try {
    algo::dissemination_barrier(net);
  } catch (const PeerFailed&) {  // A rank has passed the barrier and exited. The next operation reports that.
  }
}

[[noreturn]] void throw_pair(const Net& net, size_t from, size_t to, uint64_t sent, uint64_t wanted) {
  throw MismatchError(concat("alltoall: rank ", net.world_rank(int(from)), " sends ", sent, " elements to rank ",
                             net.world_rank(int(to)), ", which wants ", wanted));
}

template <class T>
Buffer buffer_of_all(std::vector<T>& x, DType dtype) {
  return {reinterpret_cast<std::byte*>(x.data()), x.size(), dtype};
}

// Checks the counts of many ranks. Each learns only what it is sent, and then all learn the largest count and the first
// pair that is wrong.
size_t check_pairs_of_many(Net& net, const Call& call) {
  const size_t ranks = size_t(net.size()), rank = size_t(net.rank());
  std::vector<uint64_t> sent(ranks), incoming(ranks);
  for (size_t peer = 0; peer < ranks; ++peer) sent[peer] = call.layout[peer].count;
  Scratch scratch;
  algo::bruck_alltoall(net, buffer_of_all(sent, DType::u64), layout_of(Partition{ranks, ranks}),
                       buffer_of_all(incoming, DType::u64), scratch);
  const auto largest_of_all = [&](std::vector<uint64_t> own) {
    const Buffer x = buffer_of_all(own, DType::u64);
    algo::dense_allreduce(net, Algo::automatic, x, x, {ReduceOp::max}, scratch);
    return own;
  };
  size_t from = 0;
  while (from < ranks && incoming[from] == call.received[from].count) ++from;
  // Pairs are counted from the last one, so that the first has the largest number, and 0 stands for none.
  const uint64_t pairs = ranks * ranks, wrong = from < ranks ? pairs - (from * ranks + rank) : 0;
  const std::vector<uint64_t> found = largest_of_all({largest_of(call.layout), wrong});
  if (found[1] == 0) return found[0];
  const bool knows = found[1] == wrong;
  const auto counts = largest_of_all({knows ? incoming[from] : 0, knows ? call.received[from].count : 0});
  barrier_before_raising(net);
  throw_pair(net, (pairs - found[1]) / ranks, (pairs - found[1]) % ranks, counts[0], counts[1]);
}

}  // namespace

// Ranks compare hashes of their texts. Only the first rank of each group that the error names sends its text.
void report_mismatch(Net& net, const Call& call, const Signature& signature) {
  const std::string text = text_of(call, signature).substr(0, kTextBytes - 1);
  std::vector<uint64_t> hashes(size_t(net.size()));
  hashes[size_t(net.rank())] = call.kind == Kind::none ? kRefusal : hash_of_text(text);
  Scratch scratch;
  algo::dissemination_allgather(net, std::as_writable_bytes(std::span(hashes)), sizeof(uint64_t), scratch);
  std::vector<std::vector<int>> groups = groups_of(hashes);
  std::ranges::stable_sort(groups, {}, &std::vector<int>::size);
  size_t unnamed = 0;
  if (groups.size() > kMostGroups) {  // The smallest groups and the largest one are kept.
    const auto first = groups.begin() + kMostGroups - 1, last = groups.end() - 1;
    for (auto group = first; group != last; ++group) unnamed += group->size();
    groups.erase(first, last);
  }

  std::vector<std::byte> texts(2 * kTextBytes * groups.size());
  for (size_t g = 0; g < groups.size(); ++g) {
    if (groups[g][0] != net.rank()) continue;
    put(&texts[2 * g * kTextBytes], kTextBytes, text);
    put(&texts[(2 * g + 1) * kTextBytes], kTextBytes, call.site && call.kind != Kind::none ? call.site() : "");
  }
  const Buffer all = buffer_of_all(texts, DType::u8);
  algo::dense_allreduce(net, Algo::automatic, all, all, {ReduceOp::max}, scratch);
  barrier_before_raising(net);

  const auto field = [&](size_t i) {
    const auto* const begin = reinterpret_cast<const char*>(&texts[i * kTextBytes]);
    return std::string(begin, strnlen(begin, kTextBytes));
  };
  if (hashes[size_t(groups[0][0])] == kRefusal) throw SharedRefusal(field(0));
  std::string sentence;
  for (size_t g = 0; g < groups.size(); ++g) {
    for (int& rank : groups[g]) rank = net.world_rank(rank);
    const std::string site = field(2 * g + 1);
    sentence += concat(g ? "; " : "", name(groups[g]), " called ", field(2 * g), site.empty() ? "" : " at ", site);
  }
  if (unnamed) sentence += concat("; ", unnamed, unnamed == 1 ? " more rank" : " more ranks", " called something else");
  throw MismatchError(sentence);
}

size_t check_pairs(Net& net, const Call& call) {
  if (algo::are_many(net.size())) return check_pairs_of_many(net, call);
  const size_t ranks = size_t(net.size());
  std::vector<uint64_t> counts(ranks * ranks * 2);
  uint64_t* const mine = counts.data() + size_t(net.rank()) * ranks * 2;
  for (size_t peer = 0; peer < ranks; ++peer) {
    mine[peer] = call.layout[peer].count;
    mine[ranks + peer] = call.received[peer].count;
  }
  Scratch scratch;
  algo::dissemination_allgather(net, std::as_writable_bytes(std::span(counts)), ranks * 2 * sizeof(uint64_t), scratch);
  for (size_t from = 0; from < ranks; ++from) {
    for (size_t to = 0; to < ranks; ++to) {
      const uint64_t sent = counts[from * ranks * 2 + to], wanted = counts[to * ranks * 2 + ranks + from];
      if (sent != wanted) throw_pair(net, from, to, sent, wanted);
    }
  }
  return *std::max_element(counts.begin(), counts.end());
}

}  // namespace pycoll
