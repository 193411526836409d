// Wakes the writer of flight records by a byte on a socket. That works from any thread and from a signal handler.
#pragma once

namespace pycoll::trace {

enum class Alarm : char { failure = 'f', signal = 's', silence = 'q' };

// Sets the socket that the alarm writes to, or -1 for none. SIGUSR1 then rings it too, and calls its earlier handler.
void set_alarm(int socket);
void ring_alarm(Alarm why);

}  // namespace pycoll::trace
