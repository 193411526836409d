// The state that one array's compression keeps between steps: the residual, and a report on the last step.
#pragma once
#include <cstdint>

#include "core/buffer.h"
#include "kernels/feedback_rule.h"
#include "kernels/topk.h"

namespace pycoll::codec {

// Statistics of one compressed operation on this rank.
struct Report {
  double encode = 0, wire = 0, decode = 0;  // seconds: processor time, and for `wire` the time of sending and waiting
  uint64_t wire_bytes = 0;                  // sent, headers included
  uint64_t sent = 0;                        // elements that this rank's payloads carried
  uint64_t kept = 0;                        // elements of the result that are carried by payloads; `count` if dense
  uint64_t dense_payloads = 0;              // sparse chunks that were cheaper dense
};

// The state of error feedback. A call encodes x + residual, and the residual becomes what the result lacks of that.
struct Feedback {
  // The residual, on the host or on the arrays' device. It has f32, or 16-bit floats that are widened for an operation
  // and rounded after it. Without data there is no error feedback.
  Buffer residual;
  kernels::TopkState topk;
  Report report;
  kernels::FeedbackRule rule{};
};

}  // namespace pycoll::codec
