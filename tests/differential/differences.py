"""The differences from Gloo that stay on purpose. Each one's phrase stands in docs/reference/torch.md."""

from enum import Enum


class Difference(Enum):
    REFUSED = "calls that Gloo refuses", "pycoll takes more types, shapes and layouts, and gives the plain result"
    LAYOUT = "views that Gloo misreads", "Gloo ignores strides in many calls; pycoll uses the elements of the view"
    REDUCE = "`reduce` on the other ranks", "Gloo leaves partial results there; pycoll leaves the input"
    BOOL = "sums of bool", "Gloo stores the count in the byte, which is no valid bool; pycoll stores 1"
    WORK = "`Work` methods that Gloo does not implement", "pycoll's has a result and a future for every call"
    RETYPED = "the same bytes under another dtype", "it is likely a mistake, so only the switch lets it pass"
    WHOLE = "the result of `all_gather_single`", "it stays the whole output; only the switch returns Gloo's chunks"
    VERSIONS = "version counters", "they fail harmless backward passes, so only the switch increments them"
    NESTED = "futures that are lists of lists", "pycoll's are always one list of the outputs"
    OPERATOR = "the `Work` of `torch.ops.c10d`", "torch passes on only wait() and get_future() to Python"
    MONITORED = "`monitored_barrier` under a `TorchDispatchMode`", "it uses the core's messages, which no mode sees"
    PROFILE = "the profiler's events", "plain tensors pass by the dispatcher, so only pycoll's own event shows"
    BUFFERED = "a send without a receive", "pycoll buffers the message, so the send returns"
    LOST_PEER = "messages after a rank has died", "the whole group fails; only the switch lets the others go on"

    def __init__(self, phrase: str, reason: str) -> None:
        self.phrase, self.reason = phrase, reason
