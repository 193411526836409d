// Helpers that parse settings as users type them.
#pragma once
#include <cstdlib>
#include <string>
#include <string_view>

namespace pycoll {

// Returns the text in lower case, without the white space around it.
inline std::string normalized(std::string_view text) {
  constexpr std::string_view kSpace = " \t\r\n";
  const size_t begin = text.find_first_not_of(kSpace);
  if (begin == text.npos) return {};
  std::string name(text.substr(begin, text.find_last_not_of(kSpace) + 1 - begin));
  for (char& letter : name)
    if (letter >= 'A' && letter <= 'Z') letter = char(letter - 'A' + 'a');
  return name;
}

// Whether a flag in the environment is switched off. init() has refused words that are neither on nor off.
inline bool is_off(const char* variable) {
  const char* const text = std::getenv(variable);
  const std::string word = normalized(text ? text : "");
  return word == "0" || word == "false" || word == "off" || word == "no";
}

}  // namespace pycoll
