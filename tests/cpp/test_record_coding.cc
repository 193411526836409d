// Words, keys and numbers of records as bytes: there and back, and in order.
#include <cmath>
#include <limits>

#include "check.h"
#include "random_text.h"
#include "records/key_coding.h"
#include "records/tokenizer.h"
#include "records/value.h"
#include "records/varint.h"

using namespace pycoll;
using namespace pycoll::records;

TEST("words lie between white space, wherever blocks of 64 bytes end") {
  std::mt19937 random(1);
  for (int round = 0; round < 300; ++round) {
    std::string text = random_text(random, int(random() % 40), 1000);
    if (round % 3 == 0) text.insert(0, random() % 70, ' ');
    if (round % 2) text += "last";
    std::vector<std::string> wanted, got;
    std::string word;
    for (const char c : text + " ") {
      if (std::string(" \n\t\r\v\f").find(c) == std::string::npos) {
        word += c;
      } else if (!word.empty()) {
        wanted.push_back(word);
        word.clear();
      }
    }
    for_words(text, [&](std::string_view w) { got.emplace_back(w); });
    CHECK(got == wanted, "round ", round, ": ", got.size(), " words, wanted ", wanted.size());
  }
}

TEST("keys as bytes are in the order of the keys") {
  const int64_t least = std::numeric_limits<int64_t>::min(), most = std::numeric_limits<int64_t>::max();
  std::string before, key;
  for (const int64_t x : {least, least + 1, int64_t{-256}, int64_t{-1}, int64_t{0}, int64_t{1}, int64_t{255}, most}) {
    key.clear();
    put_whole_key(key, x);
    CHECK(whole_key(key) == x && (x == least || before < key), x);
    before = key;
  }
  const double infinity = std::numeric_limits<double>::infinity();
  before.clear();
  for (const double x : {-infinity, -1e300, -1.5, -1e-310, 0.0, 1e-310, 1.0, 1.5, 1e300, infinity}) {
    key.clear();
    put_real_key(key, x);
    CHECK(real_key(key) == x && before < key, x);
    before = key;
  }
  key.clear();
  put_real_key(key, -std::numeric_limits<double>::quiet_NaN());
  CHECK(before < key && std::isnan(real_key(key)), "NaN is above all");
  std::string zero, minus_zero;
  put_real_key(zero, 0.0);
  put_real_key(minus_zero, -0.0);
  CHECK(zero == minus_zero, "-0 is another key than 0");
}

TEST("tuples as keys: in order of their members, and back") {
  using Text = std::vector<std::string>;
  const std::vector<Text> tuples = {
      {},         {""},    {"", "a"}, {std::string(1, '\0')}, {std::string("\0\1", 2)}, {"a"}, {"a", ""},
      {"a", "b"}, {"a\1"}, {"ab"}};
  std::string before;
  for (const Text& members : tuples) {
    std::string key, room;
    for (const std::string& member : members) put_member(key, {member, KeyType::text});
    CHECK(members.empty() || before < key, "a tuple of ", members.size(), " members is not behind the one before");
    before = key;
    Text back;
    for (std::string_view left = key; !left.empty();) back.emplace_back(take_member(left, room).bytes);
    CHECK(back == members, "a tuple of ", members.size(), " members comes back with ", back.size());
  }
}

TEST("numbers of seven bits a byte") {
  for (const uint64_t x : {uint64_t{0}, uint64_t{127}, uint64_t{128}, uint64_t{1} << 63, ~uint64_t{0}}) {
    std::string bytes;
    put_varint(bytes, x);
    uint64_t y;
    const char* p = bytes.data();
    CHECK(get_varint(p, bytes.data() + bytes.size(), y) && y == x && p == bytes.data() + bytes.size(), x);
    p = bytes.data();
    CHECK(!get_varint(p, bytes.data() + bytes.size() - 1, y), "a number that is cut was taken");
  }
  for (const int64_t x : {int64_t{0}, int64_t{-1}, int64_t{1} << 62, std::numeric_limits<int64_t>::min()})
    CHECK(zagzig(zigzag(x)) == x, x);
}

TEST("NaN is the least and the most of what it is among, in any order") {
  const double nan = std::numeric_limits<double>::quiet_NaN();
  for (const Fold fold : {Fold::min, Fold::max})
    for (int place = 0; place < 3; ++place) {
      Number acc = Number::of(place == 0 ? nan : 1.0);
      fold_into(fold, acc, place == 1 ? Number::of(nan) : Number::of(int64_t{2}));
      fold_into(fold, acc, Number::of(place == 2 ? nan : 0.5));
      CHECK(acc.real && std::isnan(acc.value), "NaN at place ", place, " gives ", acc.as_double());
    }
}
