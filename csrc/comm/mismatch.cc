#include "comm/mismatch.h"

#include <algorithm>
#include <cstring>
#include <map>

#include "algo/collectives.h"
#include "comm/refusal.h"

namespace pycoll {
namespace {

constexpr size_t kTextBytes = 384;
constexpr char kRefusal = '!';  // begins the text of a rank that refuses

struct Group {
  std::string text, site;
  std::vector<int> ranks;
};

// "rank 3", "ranks 0-2, 5".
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

// "[3, 0, 5]", or the first eight of many.
std::string list_of(const Layout& layout) {
  std::string text;
  for (size_t i = 0; i < std::min(layout.size(), size_t(8)); ++i) text += concat(i ? ", " : "", layout[i].count);
  return concat("[", text, layout.size() > 8 ? ", ...]" : "]");
}

// What this rank called, with all that its signature only has a hash of.
std::string text_of(const Call& call, const Signature& signature) {
  if (call.kind == Kind::none) return kRefusal + call.site();
  std::string text = describe(signature);
  if (call.uneven && call.kind != Kind::alltoall) text += " counts " + list_of(call.layout);
  if (call.compression.codec)
    text += concat(" codec ", call.compression.codec->describe(), call.compression.intra_node ? " intra_node" : "",
                   call.compression.step ? concat(" step ", *call.compression.step) : "");
  return text;
}

// A rank that raises may end the job at once, so none does before all know why.
void wait_until_all_know(Net& net) {
  try {
    algo::dissemination_barrier(net);
  } catch (const PeerFailed&) {  // one has passed it and ended: the next operation says so
  }
}

}  // namespace

void report_mismatch(Net& net, const Call& call, const Signature& signature) {
  std::vector<std::byte> texts(2 * kTextBytes * size_t(net.size()));
  std::byte* const own = texts.data() + 2 * kTextBytes * size_t(net.rank());
  put(own, kTextBytes, text_of(call, signature));
  put(own + kTextBytes, kTextBytes, call.site && call.kind != Kind::none ? call.site() : "");
  Scratch scratch;
  algo::dissemination_allgather(net, texts, 2 * kTextBytes, scratch);
  wait_until_all_know(net);

  std::vector<Group> groups;
  for (int rank = 0; rank < net.size(); ++rank) {
    const auto* text = reinterpret_cast<const char*>(texts.data() + 2 * kTextBytes * size_t(rank));
    if (*text == kRefusal) throw SharedRefusal(text + 1);
    auto group = std::find_if(groups.begin(), groups.end(), [&](const Group& g) { return g.text == text; });
    if (group == groups.end()) group = groups.insert(groups.end(), {text, text + kTextBytes, {}});
    group->ranks.push_back(net.world_rank(rank));
  }
  std::stable_sort(groups.begin(), groups.end(),
                   [](const Group& a, const Group& b) { return a.ranks.size() < b.ranks.size(); });
  std::string sentence;
  for (const Group& g : groups)
    sentence +=
        concat(sentence.empty() ? "" : "; ", name(g.ranks), " called ", g.text, g.site.empty() ? "" : " at ", g.site);
  throw MismatchError(sentence);
}

size_t check_pairs(Net& net, const Call& call) {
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
      if (sent == wanted) continue;
      throw MismatchError(concat("alltoall: rank ", net.world_rank(int(from)), " sends ", sent, " elements to rank ",
                                 net.world_rank(int(to)), ", which wants ", wanted));
    }
  }
  return *std::max_element(counts.begin(), counts.end());
}

}  // namespace pycoll
