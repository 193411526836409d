// Connections that have not said yet who they are. They get a moment for it, and are few at a time.
#pragma once
#include <map>
#include <optional>
#include <vector>

#include "core/deadline.h"
#include "transport/tcp/hello.h"
#include "transport/tcp/socket.h"

namespace pycoll::tcp {

struct Visitor {
  Socket socket;
  Deadline until;
  Hello hello{};
  size_t got = 0;  // bytes of the greeting
  bool has_greeted() const { return got == sizeof hello; }
};

class Visitors {
 public:
  // False if there are too many.
  bool add(Socket socket);
  std::vector<int> sockets() const {
    std::vector<int> numbers;
    for (const auto& [fd, visitor] : all_) numbers.push_back(fd);
    return numbers;
  }
  // Of one that can be read, by its socket's number: the visitor, once it has greeted or gone.
  std::optional<Visitor> read(int fd);
  // Sends those away that have been silent for too long; how many.
  size_t expire();

 private:
  std::map<int, Visitor> all_;  // by the numbers of their sockets
};

}  // namespace pycoll::tcp
