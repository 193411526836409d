// What the kernel knows of this process's memory.
#pragma once

namespace pycoll {

// False also where the kernel cannot tell, which is before Linux 6.7.
bool is_in_huge_page(const void* address);
// False if Linux says that this process has neither pinned nor locked any memory, as the drivers of RDMA do.
bool may_have_pinned_pages();

}  // namespace pycoll
