// What the kernel knows of this process's memory.
#pragma once

namespace pycoll {

// Whether the address lies in a huge page. It is false before Linux 6.7, which cannot tell.
bool is_in_huge_page(const void* address);
// Whether this process may have pinned or locked memory, as RDMA drivers do. It is false only if Linux reports neither.
bool may_have_pinned_pages();

}  // namespace pycoll
