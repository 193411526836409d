#include "membership/coding.h"

namespace pycoll::elastic {

std::string encode(const Message& message) {
  Writer writer;
  writer.put(uint32_t(message.kind));
  writer.put(message.ballot), writer.put(message.accepted);
  writer.put(message.members), writer.put(message.losses.dead);
  writer.put(uint32_t(message.losses.reports.size()));
  for (const auto& [rank, report] : message.losses.reports) {
    writer.put(uint32_t(rank)), writer.put(report.version), writer.put(uint32_t(report.overdue));
    writer.put(report.silent);
  }
  return writer.take();
}

Message decode(const std::string& bytes, int size) {
  Reader reader(bytes, size);
  Message message{};
  message.kind = Message::Kind(reader.below(uint32_t(Message::Kind::decided) + 1));
  message.ballot = reader.ballot(), message.accepted = reader.ballot();
  message.members = reader.ranks(), message.losses.dead = reader.ranks();
  for (uint32_t left = reader.number(); left > 0; --left) message.losses.reports.insert(reader.report());
  reader.end();
  return message;
}

}  // namespace pycoll::elastic
