// Values as bytes, and how values of one key are folded into one. The first byte says what a value is:
//   n nothing   i whole number, zigzag varint   f double, 8 bytes   s text   b bytes   p pickled
//   d set of whole numbers: its last as varint, then differences (from -1 on) as varints
#pragma once
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

namespace pycoll::records {

enum class Fold : uint8_t { none, sum, min, max, set };

constexpr bool folds_numbers(Fold fold) {
  return fold == Fold::sum || fold == Fold::min || fold == Fold::max;
}

// An integer, which becomes a double once a double is folded into it.
struct Number {
  bool real = false;
  union {
    int64_t whole = 0;
    double value;
  };
  static Number of(int64_t x) {
    Number n;
    n.whole = x;
    return n;
  }
  static Number of(double x) {
    Number n;
    n.real = true;
    n.value = x;
    return n;
  }
  double as_double() const { return real ? value : double(whole); }
};

// Folds `x` into `acc`. Raises if a sum of integers overflows 64 bits.
void fold_into(Fold fold, Number& acc, Number x);

void put_number(std::string& to, Number x);
Number take_number(std::string_view value);

// These write a value of kind d: from its parts, or from ascending numbers, of which equal ones are written once.
void put_set_of(std::string& to, uint64_t last, std::string_view differences);
void put_set_of(std::string& to, const std::vector<uint64_t>& ids);

// A sorted set of distinct integers below 2^63.
class IdSet {
 public:
  // Folds a value of kind d in. Cheap where all its numbers are above those already there.
  void add(std::string_view value);
  void put(std::string& to) const;
  void clear();

  // Appends the numbers of an encoded set to `to`. A large set takes the memory that it needs, and no more.
  template <class Id>
  static void take(std::string_view value, std::vector<Id>& to);
  // Splits an encoded set: stores its last number in `last`, and returns its differences.
  static std::string_view parts(std::string_view value, uint64_t& last);

 private:
  std::string differences_;
  uint64_t last_ = ~uint64_t{0};
};

}  // namespace pycoll::records
