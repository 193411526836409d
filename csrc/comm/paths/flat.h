// Ranks that each have their own link compare their calls directly, and send a short input along.
#pragma once
#include "algo/handshake.h"
#include "comm/dispatch.h"

namespace pycoll {

// Runs collectives among the dispatcher's ranks. Its functions return false on all of them if their calls differ.
class FlatPath {
 public:
  FlatPath(Transport& world, Dispatcher& dispatcher, algo::LastArrival* last = nullptr)
      : world_(world), dispatcher_(dispatcher) {
    all_pairs_.last = last;
  }

  bool run(const Call& call, const Plan& plan, Deadline deadline);
  bool compare(const Signature& signature, bool is_resumed, Deadline deadline);

 private:
  // The data that travels with the handshake.
  struct Payload {
    ConstBuffer in = {};
    const Layout* chunks = nullptr;  // Each peer gets only its own.
    Buffer sum = {};                 // for Path::in_handshake
    algo::Reduction reduction = {};
  };
  bool run_eager(const Call& call, const Plan& plan, Deadline deadline);
  bool shake_hands(const Signature& signature, bool is_resumed, Deadline deadline, const Payload& payload);

  Transport& world_;
  Dispatcher& dispatcher_;
  algo::AllPairsHandshake all_pairs_;
  algo::DoublingHandshake doubling_;
  EarlySends early_sends_;
  ConstBytes encoded_;  // the payload of a short call with a codec
  Layout to_root_;
  Scratch received_;  // holds the peers' inputs
  algo::Inputs inputs_;
};

}  // namespace pycoll
