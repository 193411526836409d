// A failure in a form that ranks can tell each other, and raise again.
#pragma once
#include <algorithm>
#include <cstdint>
#include <cstring>
#include <exception>
#include <string>

#include "core/error.h"

namespace pycoll {

struct Failure {
  enum class Kind : uint8_t { none, peer_failed, timeout, transport };
  Kind kind = Kind::none;
  int rank = -1;          // the culprit, -1 if it is not known
  std::string host;       // the culprit's
  std::string operation;  // the culprit's last one
  std::string text;

  [[noreturn]] void raise() const {
    if (kind == Kind::peer_failed) throw PeerFailed(text, rank, host, operation);
    if (kind == Kind::timeout) throw Timeout(text);
    throw TransportError(text);
  }
  // Returns the failure that an exception inside a collective stands for. Its kind is `none` if the ranks can continue.
  static Failure from(const std::exception_ptr& thrown) {
    try {
      std::rethrow_exception(thrown);
    } catch (const PeerFailed& e) {
      return {Kind::peer_failed, e.rank, e.host, e.operation, e.what()};
    } catch (const Timeout& e) {
      return {Kind::timeout, -1, "", "", e.what()};
    } catch (const InvalidArgument&) {
      return {};
    } catch (const MismatchError&) {
      return {};
    } catch (const Interrupted& e) {
      return {Kind::peer_failed, -1, "", "", e.what()};  // This rank itself is the culprit.
    } catch (const std::exception& e) {
      return {Kind::transport, -1, "", "", e.what()};
    }
  }
};

// A Failure in fixed-size form, for messages and shared memory. Longer texts are truncated. See docs/internals/wire.md.
struct FailureRecord {
  uint32_t kind;
  int32_t rank;
  char host[128];
  char operation[256];
  char text[1024];

  void write(const Failure& failure) {
    kind = uint32_t(failure.kind);
    rank = failure.rank;
    put(host, failure.host);
    put(operation, failure.operation);
    put(text, failure.text);
  }
  Failure read() const { return {Failure::Kind(kind), rank, host, operation, text}; }

 private:
  template <size_t N>
  static void put(char (&field)[N], const std::string& value) {
    const size_t count = std::min(value.size(), N - 1);
    std::memcpy(field, value.data(), count);
    field[count] = 0;
  }
};
static_assert(sizeof(FailureRecord) == 1416);

}  // namespace pycoll
