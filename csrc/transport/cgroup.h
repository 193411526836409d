// Finds the cgroups of a process, in cgroup v1 and v2, and reads their freezer state.
#pragma once
#include <string>
#include <vector>

namespace pycoll {

// Returns the directories of the cgroups that apply `controller` to the calling process, outermost first. Those that
// are not mounted here, such as a container's parents, are left out.
std::vector<std::string> cgroup_directories(const std::string& controller);

// How long, in seconds, the result "not frozen" is cached, since a check reads up to three files.
inline constexpr double kFreezerInterval = 0.2;

// Whether a cgroup freezer holds the process. /proc/PID/stat shows such a process as an ordinary sleeper.
bool is_frozen(int pid);

}  // namespace pycoll
