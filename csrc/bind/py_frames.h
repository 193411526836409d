// Where in the user's program the running Python code is.
#pragma once
#include <string>

namespace pycoll::bind {

// Returns the first frame outside this package, as in "train.py:3". Takes the GIL.
std::string call_site();
// Whether the program itself has called the communicator. pycoll's own higher layers rely on the order of their calls.
bool called_by_user();
// Issues a RuntimeWarning at the program's line. It raises if warnings are errors.
void warn_user(const std::string& sentence);

}  // namespace pycoll::bind
