// What the library tells the calling program's log, by which an engineer sees what it has found and chosen. Rare.
#pragma once
#include <string>

namespace pycoll {

using LogHook = void (*)(const char* level, const std::string& sentence);

// Set once, by the bindings, for all modules of the process.
void set_log_hook(LogHook hook);
void log_info(const std::string& sentence);
void log_warning(const std::string& sentence);

}  // namespace pycoll
