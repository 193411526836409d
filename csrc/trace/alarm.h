// Wakes whoever writes flight records, from any thread and from a signal handler: a byte on a socket.
#pragma once

namespace pycoll::trace {

enum class Alarm : char { failure = 'f', signal = 's', silence = 'q' };

// -1: nobody listens. With a socket, SIGUSR1 rings too, and then goes on to the handler that it had.
void set_alarm(int socket);
void ring_alarm(Alarm why);

}  // namespace pycoll::trace
