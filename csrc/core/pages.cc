#include "core/pages.h"

#include <fcntl.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <cstdint>
#include <fstream>
#include <string>

namespace pycoll {
namespace {

// PAGEMAP_SCAN of <linux/fs.h>, which the headers that wheels are built with do not have yet.
struct Scan {
  uint64_t size = sizeof(Scan), flags = 0, start = 0, end = 0, walk_end = 0, vec = 0, vec_len = 0, max_pages = 0;
  uint64_t category_inverted = 0, category_mask = 0, category_anyof_mask = 0, return_mask = 0;
};
struct PageRegion {
  uint64_t start, end, categories;
};
constexpr unsigned long kScan = _IOWR('f', 16, Scan);
constexpr uint64_t kHuge = 1 << 6;

}  // namespace

bool is_in_huge_page(const void* address) {
  // A descriptor that was kept open would show a fork its parent's pages.
  const int pagemap = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
  if (pagemap < 0) return false;
  const uint64_t page = uint64_t(sysconf(_SC_PAGESIZE)), start = reinterpret_cast<uint64_t>(address) / page * page;
  PageRegion found;
  Scan scan{.start = start,
            .end = start + page,
            .vec = reinterpret_cast<uint64_t>(&found),
            .vec_len = 1,
            .category_mask = kHuge,
            .return_mask = kHuge};
  const bool huge = ioctl(pagemap, kScan, &scan) == 1;
  close(pagemap);
  return huge;
}

bool may_have_pinned_pages() {
  std::ifstream status("/proc/self/status");
  int zeros = 0;
  for (std::string word; status >> word;)
    if (word == "VmPin:" || word == "VmLck:") zeros += status >> word && word == "0";
  return zeros != 2;
}

}  // namespace pycoll
