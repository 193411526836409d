#include "core/cuda_context.h"

#include <dlfcn.h>
#include <link.h>

#include <string>
#include <string_view>
#include <vector>

namespace pycoll {
namespace {

// Returns the loaded libraries that may be the driver, whose file has several names. The runtime library matches too,
// but lacks the functions.
std::vector<std::string> cuda_libraries() {
  std::vector<std::string> paths;
  const auto note = [](dl_phdr_info* library, size_t, void* found) {
    const std::string_view path = library->dlpi_name ? library->dlpi_name : "";
    if (path.substr(path.rfind('/') + 1).starts_with("libcuda"))
      static_cast<std::vector<std::string>*>(found)->emplace_back(path);
    return 0;
  };
  dl_iterate_phdr(note, &paths);
  return paths;
}

}  // namespace

CudaContext::CudaContext() {
  for (const std::string& path : cuda_libraries()) {
    void* const library = dlopen(path.c_str(), RTLD_LAZY | RTLD_NOLOAD);
    if (!library) continue;
    const auto get = reinterpret_cast<int (*)(void**)>(dlsym(library, "cuCtxGetCurrent"));
    const auto set = reinterpret_cast<int (*)(void*)>(dlsym(library, "cuCtxSetCurrent"));
    if (get && set && !set_ && get(&context_) == 0 && context_) set_ = set;
    dlclose(library);
  }
}

void CudaContext::enter() const {
  if (set_) set_(context_);
}

}  // namespace pycoll
