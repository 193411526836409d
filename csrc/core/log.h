// Passes the library's rare messages about what it has found and chosen to the calling program's log.
#pragma once
#include <string>

namespace pycoll {

using LogHook = void (*)(const char* level, const std::string& sentence);

// Sets the hook for all modules of the process. The bindings call it once.
void set_log_hook(LogHook hook);
void log_info(const std::string& sentence);
void log_warning(const std::string& sentence);

}  // namespace pycoll
