// Where in the user's program the running Python code is.
#pragma once
#include <string>

namespace pycoll::bind {

// "train.py:3": the first frame outside this package. Takes the GIL.
std::string call_site();
// Whether the program itself has called the communicator. pycoll's own systems count on the order of their calls.
bool called_by_user();
// A RuntimeWarning at the program's line. Raises where warnings are errors.
void warn_user(const std::string& sentence);

}  // namespace pycoll::bind
