"""What mutations.py takes away, one at a time."""

from typing import NamedTuple


class Mutation(NamedTuple):
    file: str
    what: str
    text: str  # which the file has once
    replacement: str = ""
    users: tuple[str, ...] = ()  # of a header: the files that have to be compiled again; none: all that include it


STREAM, CALL = "csrc/core/device_stream.h", "csrc/comm/call.h"
COLLECTIVES, MESSAGE = "csrc/comm/cuda/device_collectives.cc", "csrc/comm/cuda/device_message.cc"
STAGING, BOUNCE, WATCH = "csrc/device/staging.cc", "csrc/device/bounce.cc", "csrc/device/watch.cc"
KERNELS = "csrc/kernels/device/"
USERS = (COLLECTIVES, MESSAGE, STAGING, "csrc/device/peer_memory.cc")

MUTATIONS = [
    # ---- Streams
    Mutation(STREAM, "follow() records nothing", "    event_.record(other);\n", users=USERS),
    Mutation(STREAM, "follow() holds nothing up", "    event_.hold_up(stream_);\n", users=USERS),
    Mutation(
        STREAM,
        "lead() records nothing",
        "    event_.record(stream_);\n    event_.hold_up(other);",
        "event_.hold_up(other);",
        users=USERS,
    ),
    Mutation(STREAM, "lead() holds nothing up", "    event_.hold_up(other);\n", "    (void)other;\n", users=USERS),
    Mutation(
        STREAM,
        "synchronize() waits for nothing",
        "    event_.wait(deadline, operation);\n",
        "    (void)deadline, (void)operation;\n",
        users=USERS,
    ),
    # ---- The place of an operation among the caller's work
    Mutation(
        CALL,
        "an operation does not follow the caller's streams",
        "operation.follow(stream);",
        "(void)stream;",
        users=USERS,
    ),
    Mutation(CALL, "an asynchronous one does not", "begin->hold_up(operation.handle());", "(void)begin;", users=USERS),
    Mutation(CALL, "the caller's streams do not follow it", "operation.lead(stream);", "(void)stream;", users=USERS),
    Mutation(
        CALL,
        "the caller of an array without a stream does not wait",
        "return operation.synchronize(deadline, name);",
        "return void(name);",
        users=USERS,
    ),
    Mutation(
        CALL,
        "the end of an asynchronous one is not recorded",
        "return end->record(operation.handle());",
        "return;",
        users=USERS,
    ),
    Mutation(
        "csrc/comm/communicator.cc",
        "the streams of a queued blocking call do not follow it",
        "  if (call.ordering) call.ordering->rejoin();\n",
    ),
    # ---- Collectives
    Mutation(COLLECTIVES, "arrays under way are not kept", "under_way_.push_back(call.ordering);", "{\n  }"),
    Mutation(COLLECTIVES, "arrays are released before the end", " && under_way_.front()->end->reached()"),
    Mutation(COLLECTIVES, "operations work beside the caller's stream", "  ordering->begin(stream_);\n"),
    Mutation(
        "csrc/comm/cuda/devices.cc",
        "memory that all ranks have dropped goes while it is used",
        '      end.wait(Deadline::after(kRegionReleaseTimeout), "empty");\n',
        "      (void)kRegionReleaseTimeout;\n",
    ),
    # ---- Messages
    Mutation(MESSAGE, "a message does not follow the caller's stream", "  device_.begin(call_.ordering);\n"),
    Mutation(
        MESSAGE,
        "what is sent is not there yet",
        "  segment.copied.wait(Deadline::after(timeout_), name_of(call_.kind));\n",
        "  (void)segment;\n",
    ),
    Mutation(
        MESSAGE,
        "pinned memory is given back before it is read",
        "  if (call_.out.count) stream.synchronize(deadline, operation);",
    ),
    # ---- Segments on their way through the host
    Mutation(STAGING, "what is sent may still be computed", "  to_host_.follow(stream_);"),
    Mutation(STAGING, "what is received overwrites what is still read", "  to_device_.follow(stream_);"),
    Mutation(STAGING, "a segment is sent before it is copied", "      if (!segment.copied->reached()) return;\n"),
    Mutation(
        STAGING,
        "pinned memory is used again before it is read",
        "!landed_.empty() && landed_.front().copied->reached()",
        "!landed_.empty()",
    ),
    Mutation(
        STAGING,
        "the operation does not follow what is received",
        "if (!transfers_.at(ticket).sending) stream_.follow(to_device_);",
    ),
    Mutation(STAGING, "copies are not recorded", "  event->record(stream.handle());\n", "  (void)stream;\n"),
    Mutation(
        STAGING,
        "a segment is copied before it is received",
        "!segment.posted || !inner_.test(segment.ticket)",
        "!segment.posted || (inner_.test(segment.ticket), false)",
    ),
    # ---- Memory that the ranks of a node share
    Mutation(
        BOUNCE,
        "hosts meet before their devices are done",
        '  stream_.synchronize(deadline, "a collective of ranks that share a device");\n',
    ),
    Mutation(
        BOUNCE,
        "hosts do not meet between steps",
        "    host_barrier(deadline);\n    pipeline",
        "    pipeline",
    ),
    Mutation(BOUNCE, "nobody watches a launch", "    watch_.arm(deadline);\n"),
    Mutation(BOUNCE, "each rank launches in its own order", "      stamp = std::max(stamp, proposed);\n"),
    Mutation(
        COLLECTIVES,
        "the host fills the stream",
        "  mark_.wait(deadline, operation);\n",
        "  (void)deadline, (void)operation;\n",
    ),
    Mutation(WATCH, "the watch ends at once", "  end_->record(stream.handle());\n", "  (void)stream;\n"),
    Mutation(WATCH, "a device waits for ever for who is gone", "  wait_.abort();\n"),
    Mutation(WATCH, "nobody looks after graphs", "  staying_ = true;\n"),
    Mutation(
        "csrc/device/peer_memory.cc",
        "peers' memory may not be zero yet",
        '  stream.synchronize(Deadline::after(kEmptyWithin), "empty");\n',
        "  (void)kEmptyWithin;\n",
    ),
    # ---- Kernels
    Mutation(
        KERNELS + "meeting.h",
        "a meeting waits for nobody",
        "on.observe(cell) < arrival",
        "false && on.observe(cell) < arrival",
    ),
    Mutation(
        KERNELS + "meeting.h",
        "a rank arrives before all of its blocks",
        "complete = last_block(on, &at.tickets[0]);",
        "last_block(on, &at.tickets[0]);",
    ),
    Mutation(
        KERNELS + "meeting.h",
        "a stage is overwritten while others read it",
        "arrival % 2 * exchange.half",
        "0 * exchange.half",
    ),
    Mutation(
        KERNELS + "meeting.h",
        "a step begins before the rank's other blocks have ended theirs",
        "if (last_block(on, &at.tickets[0])) {",
        "if (last_block(on, &at.tickets[0]) || on.block() == 0) {",
    ),
    Mutation(
        KERNELS + "phases.h", "a part begins before the phase before it is complete", "    if (ticket_ < end) wait();\n"
    ),
    Mutation(KERNELS + "meeting.h", "a kernel ends while others use its memory", "if (exchange.closes)", "if (false)"),
    Mutation(
        KERNELS + "check_body.h",
        "what was found begins with what was there",
        "  machine.zero(reinterpret_cast<std::byte*>(found), sizeof(PayloadCheckState));\n",
    ),
    Mutation(
        KERNELS + "checksum_body.h",
        "a header's words begin with what was there",
        "  machine.zero(wire, sizeof(Header));\n",
    ),
    Mutation(
        KERNELS + "quantize_cuda.cu",
        "a dense wire's header begins with what was there",
        "  Machine(stream).zero(to.wire, sizeof(Header));\n",
    ),
    Mutation(
        KERNELS + "compact.h",
        "a tile's ticket is overwritten while others read it",
        "  const uint32_t tile = ticket.tile;\n  on.sync();\n",
        "  const uint32_t tile = ticket.tile;\n",
    ),
    Mutation(
        KERNELS + "runtime_cuda.cu",
        "a read waits without a deadline",
        "  await_stream(stream);  // The copy would wait without a deadline.\n",
    ),
    Mutation(
        KERNELS + "runtime_cuda.cu",
        "memory is released in the order of another stream",
        "cudaFreeAsync(memory, static_cast<cudaStream_t>(stream));",
        "(void)stream, cudaFreeAsync(memory, cudaStreamPerThread);",
    ),
    Mutation(
        KERNELS + "runtime_cuda.cu",
        "memory is allocated in the order of another stream",
        "own, static_cast<cudaStream_t>(stream)",
        "own, stream ? cudaStreamPerThread : nullptr",
    ),
]
