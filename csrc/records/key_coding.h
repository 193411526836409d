// Order-preserving encodings: keys of one type compare as their bytes do.
#pragma once
#include <string>

#include "records/key.h"

namespace pycoll::records {

void put_whole_key(std::string& to, int64_t x);
int64_t whole_key(std::string_view bytes);
void put_real_key(std::string& to, double x);  // -0 becomes 0, and NaN sorts last.
double real_key(std::string_view bytes);

// Appends a member, as its type and its key, to an encoded tuple. Text and bytes end with 0 1, and a 0 in them is
// written as 0 255, so that a shorter one sorts first.
void put_member(std::string& to, const Key& member);
// Removes and returns a tuple's first member. Text and bytes are unescaped into `room`.
Key take_member(std::string_view& tuple, std::string& room);

}  // namespace pycoll::records
