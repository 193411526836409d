#include "call.h"

#include <cxxabi.h>
#include <dlfcn.h>
#include <execinfo.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>

namespace stand_in {
namespace {

int report_file = STDERR_FILENO;

std::string file_of(void* address) {
  Dl_info found;
  return dladdr(address, &found) && found.dli_fname ? found.dli_fname : "";
}

// The function and line that an address is in, as far as its file tells.
std::string place_of(void* address) {
  Dl_info found;
  if (!dladdr(address, &found) || !found.dli_fname) return "?";
  const auto offset = static_cast<char*>(address) - static_cast<char*>(found.dli_fbase) - 1;
  const std::string command = text("addr2line -Cfpe '", found.dli_fname, "' 0x", std::hex, offset, " 2>/dev/null");
  std::string line;
  if (FILE* const said = popen(command.c_str(), "r")) {
    char part[512];
    while (std::fgets(part, sizeof(part), said)) line += part;
    pclose(said);
  }
  while (!line.empty() && line.back() == '\n') line.pop_back();
  if (line.empty() || line.starts_with("??")) line = found.dli_sname ? found.dli_sname : "?";
  return line.substr(0, 300) + " in " + found.dli_fname;
}

// Whether a caller, and all who called it, are Python's interpreter.
bool is_python(const std::string& file) {
  const std::string name = file.substr(file.rfind('/') + 1);
  return name.starts_with("libffi") || name.starts_with("libpython") || name.starts_with("python");
}

// What this thread does in Python, where it is one of Python's: by the function that faulthandler uses.
void print_python_traceback() {
  const auto thread = reinterpret_cast<void* (*)()>(dlsym(RTLD_DEFAULT, "PyGILState_GetThisThreadState"));
  const auto print = reinterpret_cast<void (*)(int, void*)>(dlsym(RTLD_DEFAULT, "_Py_DumpTraceback"));
  if (void* const state = thread && print ? thread() : nullptr) print(report_file, state);
}

}  // namespace

Call::Call(const char* name) : name(name) {
  backtrace(callers.data(), int(callers.size()));
}

bool is_by_pycoll(const Call& call) {
  for (void* const caller : call.callers)
    if (caller && file_of(caller).find("/_cuda.") != std::string::npos) return true;
  return false;
}

void report(const std::string& what, const std::vector<Call>& calls) {
  alarm(20);  // the process may be in a state in which this waits for ever
  std::string all = "\ncuda stand-in: " + what + "\n";
  const std::string own = file_of(reinterpret_cast<void*>(&report));
  for (const Call& call : calls) {
    all += text("  ", call.name, ", called by\n");
    for (void* const caller : call.callers) {
      const std::string file = caller ? file_of(caller) : "";
      if (is_python(file)) break;
      if (caller && file != own) all += "    " + place_of(caller) + "\n";
    }
  }
  for (size_t written = 0; written < all.size();) {
    const ssize_t now = write(report_file, all.data() + written, all.size() - written);
    if (now <= 0) break;
    written += size_t(now);
  }
  print_python_traceback();
  _exit(kReported);
}

}  // namespace stand_in

void stand_in_report_to(int file) {
  stand_in::report_file = file;
}
