#include "codec/elias.h"

#include <cmath>

#include "core/error.h"
#include "kernels/checksum.h"

namespace pycoll::codec {
namespace {

using kernels::EliasLayout;

constexpr double kWordsPerBit = EliasLayout::kBlock / 32;
constexpr double kLeastBits = EliasLayout::kLeastWords / kWordsPerBit;
constexpr double kMostBits = EliasLayout::kMostWords / kWordsPerBit;

}  // namespace

Elias::Elias(double bits) {
  PYCOLL_CHECK(bits >= kLeastBits && bits <= kMostBits, "Elias: bits is ", bits, ", wanted a number from ", kLeastBits,
               " to ", kMostBits);
  words_ = uint32_t(std::lround(bits * kWordsPerBit));
}

std::string Elias::describe() const {
  return concat("elias ", words_ / kWordsPerBit, " bits");
}

WireHeader Elias::header(size_t count) const {
  return {.codec = uint8_t(id()), .count = count, .bytes = layout(count).bytes(), .parameter = words_};
}

size_t Elias::round_trip(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire,
                         float* decoded) const {
  const WireHeader front = header(in.size());
  const Bytes payload = wire.subspan(sizeof(WireHeader), front.bytes);
  kernels::encode_elias(layout(in.size()), in.data(), residual, payload.data(), moment.rule, decoded);
  return seal(wire, front, kernels::checksum(payload));
}

EliasLayout elias_layout(const WireHeader& header, const std::string& source) {
  PYCOLL_CHECK_AS(TransportError, header.format == 0, "payload ", source, ": elias with format ", int(header.format),
                  ", wanted 0");
  PYCOLL_CHECK_AS(TransportError,
                  header.parameter >= EliasLayout::kLeastWords && header.parameter <= EliasLayout::kMostWords,
                  "payload ", source, ": elias with records of ", header.parameter, " words, wanted ",
                  EliasLayout::kLeastWords, " to ", EliasLayout::kMostWords);
  return {header.parameter, header.count};
}

void check_elias_records(const WireHeader& header, ConstBytes payload, const std::string& source) {
  constexpr const char* faults[] = {"", "has a step that no encoder writes", "has a position behind its end",
                                    "has a code that is longer than its record",
                                    "has a magnitude of more than 15 bits"};
  const kernels::EliasFault fault = kernels::check_elias(elias_layout(header, source), payload.data());
  PYCOLL_CHECK_AS(TransportError, !fault.kind, "payload ", source, ": block ", fault.block, " ", faults[fault.kind]);
}

}  // namespace pycoll::codec
