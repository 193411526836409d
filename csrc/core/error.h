// The library's exceptions. Each message names the operation, the rank, what was expected and what was found.
#pragma once
#include <sstream>
#include <stdexcept>
#include <string>

namespace pycoll {

struct Error : std::runtime_error {
  using std::runtime_error::runtime_error;
};
struct InvalidArgument : Error {
  using Error::Error;
};
struct TransportError : Error {
  using Error::Error;
};
struct DeviceError : Error {
  using Error::Error;
};
// Ranks called different operations, or the same one with different arguments.
struct MismatchError : Error {
  using Error::Error;
};
// A deadline passed while peers that are alive had not arrived.
struct Timeout : Error {
  using Error::Error;
};
// A signal handler of the calling program raised during a wait.
struct Interrupted : Error {
  using Error::Error;
};
// A peer exited, was killed, or is stopped.
struct PeerFailed : Error {
  PeerFailed(const std::string& what, int rank, std::string host, std::string operation)
      : Error(what), rank(rank), host(std::move(host)), operation(std::move(operation)) {}
  int rank;
  std::string host;
  std::string operation;  // the last one that it took part in
};

// This rank is in a partition of too few ranks, and must not continue without the others.
struct PartitionLost : Error {
  using Error::Error;
};

// A type-erased value that a stream can print. Each of the many error messages is then a table, and not code of its
// own.
struct Printable {
  Printable(const char* text) : value(text), print(print_text) {}
  template <class T>
  Printable(const T& part)
      : value(&part), print([](std::ostream& out, const void* at) { out << *static_cast<const T*>(at); }) {}
  static void print_text(std::ostream& out, const void* text) { out << static_cast<const char*>(text); }

  const void* value;
  void (*print)(std::ostream&, const void*);
};

[[gnu::noinline]] inline std::string print_all(std::initializer_list<Printable> parts) {
  std::ostringstream out;
  for (const Printable& part : parts) part.print(out, part.value);
  return out.str();
}

template <class... Parts>
std::string concat(const Parts&... parts) {
  return print_all({Printable(parts)...});
}

// Throws a message. It is out of line, so that a check adds no cleanup code for strings or exceptions to its caller.
template <class Kind>
[[noreturn, gnu::cold, gnu::noinline]] void throw_all(std::initializer_list<Printable> parts) {
  throw Kind(print_all(parts));
}

}  // namespace pycoll

#define PYCOLL_CHECK_AS(Kind, condition, ...)                             \
  do {                                                                    \
    if (!(condition)) ::pycoll::throw_all<::pycoll::Kind>({__VA_ARGS__}); \
  } while (0)
#define PYCOLL_CHECK(condition, ...) PYCOLL_CHECK_AS(InvalidArgument, condition, __VA_ARGS__)
