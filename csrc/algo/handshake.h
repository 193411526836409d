// Ranks that share no memory start a collective by comparing their calls. A short input travels with that message,
// so a short collective takes half a round trip.
#pragma once
#include <array>

#include "algo/collectives.h"
#include "core/scratch.h"
#include "core/signature.h"
#include "transport/net.h"

namespace pycoll::algo {

// More ranks compare their calls in rounds, which takes fewer messages.
inline constexpr int kMaxAllPairsRanks = 8;

// The rank that entered a call last, for the trace. A leader is late whenever one of its ranks is, so it names that
// rank.
struct LastArrival {
  int rank = trace::kNobody;
  double since = 0;
  double longest = 200e-6;  // Seconds. A shorter wait blames nobody.

  // Records that a wait for a peer has ended. `named` is the rank that the peer reports as its last.
  void note(int named) {
    const double now = Deadline::now();
    if (now - since > longest) rank = named, longest = now - since;
    since = now;
  }
};

// The header that a rank sends to every other rank. See docs/internals/wire.md.
struct Handshake {
  Signature signature;
  uint32_t bytes;         // the input's length, if it is sent
  uint32_t ahead, each;   // the bytes of all early sends, and of each one but the last
  int32_t last;           // LastArrival::rank, of a leader
  std::byte payload[24];  // A longer input follows as a message of its own.
};
static_assert(sizeof(Handshake) == 64);

// Compares the ranks' calls by a message between each pair. Both kinds of handshake have two phases, because finish()
// is called again after a Suspension. It returns false on all ranks if their signatures differ.
class AllPairsHandshake {
 public:
  // Posts the headers and the early sends. With `chunks`, each peer is sent only its own chunk of the input.
  void start(Net& net, const Signature& signature, ConstBuffer input, const Layout* chunks, EarlySends& early_sends);
  // Waits for all peers. Afterwards `inputs` points to the peers' inputs, in `scratch`.
  bool finish(Net& net, EarlySends& early_sends, Inputs& inputs, Scratch& scratch);

  LastArrival* last = nullptr;  // only between leaders

 private:
  std::array<Handshake, kMaxAllPairsRanks> sent_, received_;
  std::array<Transport::Ticket, kMaxAllPairsRanks> receiving_, sending_, sending_input_;
  int arrived_ = 0;  // The headers of all lower ranks are here.
};

// The longest array, in bytes, that the doubling handshake sums while it compares the calls.
inline constexpr size_t kMaxHandshakeSum = 16 << 10;

// Compares the calls of more than kMaxAllPairsRanks ranks by recursive doubling, and is a barrier too. If the
// signatures match, `out` is the allreduce of `in`, with the bits of doubling_allreduce. Other collectives pass empty
// arrays.
class DoublingHandshake {
 public:
  void start(const Signature& signature, ConstBuffer in, Scratch& scratch);
  bool finish(Net& net, Buffer out, Reduction reduction);

 private:
  // The header of one round, which covers its sender and all ranks whose headers the sender has received. See
  // docs/internals/wire.md.
  struct RoundHeader {
    Signature signature;
    uint32_t bytes;         // the length of their sum; 0 if their signatures differ
    uint32_t differs;       // 1 if their signatures differ
    std::byte payload[32];  // the sum if it fits; a longer one follows as a message of its own
  };
  static_assert(sizeof(RoundHeader) == 64);
  static constexpr int kNobody = -1;

  ConstBuffer exchange(Net& net, int to, int from);

  RoundHeader own_, other_;
  Bytes memory_;
  Buffer sum_;              // It is empty once ranks are known to differ.
  int dimension_ = -1;      // the dimension of the current exchange; -1 for that with the extra rank
  bool is_posted_ = false;  // Whether the current exchange has the tickets below.
  Transport::Ticket receiving_ = 0, sending_ = 0, sending_sum_ = 0;
};

}  // namespace pycoll::algo
