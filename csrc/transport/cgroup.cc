#include "transport/cgroup.h"

#include <array>
#include <atomic>
#include <cstdint>
#include <fstream>
#include <optional>
#include <sstream>

#include "core/deadline.h"

namespace pycoll {
namespace {

// cgroup v2 has one hierarchy, whose list of controllers is empty in /proc/PID/cgroup.
constexpr const char* kUnified = "";

struct Mount {
  std::string controllers;
  std::string root;  // the cgroup that appears at the mount point; empty for the hierarchy's root
  std::string point;
};

struct Cgroup {
  std::string mount_point, path;  // The path is empty or begins with a slash.
};

std::vector<std::string> lines_of(const std::string& path) {
  std::ifstream file(path);
  std::vector<std::string> lines;
  for (std::string line; std::getline(file, line);) lines.push_back(line);
  return lines;
}

bool has_line(const std::string& path, const char* wanted) {
  for (const std::string& line : lines_of(path))
    if (line == wanted) return true;
  return false;
}

bool lists(const std::string& controllers, const std::string& controller) {
  return ("," + controllers + ",").find("," + controller + ",") != std::string::npos;
}

// mountinfo writes white space and backslashes as three octal digits.
std::string unescaped(std::string path) {
  for (size_t at = path.find('\\'); at != std::string::npos && at + 3 < path.size(); at = path.find('\\', at + 1))
    path.replace(at, 4, 1, char((path[at + 1] - '0') * 64 + (path[at + 2] - '0') * 8 + (path[at + 3] - '0')));
  return path;
}

std::vector<Mount> read_mounts() {
  std::vector<Mount> mounts;
  for (const std::string& line : lines_of("/proc/self/mountinfo")) {
    const size_t separator = line.find(" - cgroup");
    if (separator == std::string::npos) continue;
    std::string skipped, root, point, type, options;
    std::istringstream(line) >> skipped >> skipped >> skipped >> root >> point;
    std::istringstream(line.substr(separator)) >> skipped >> type >> skipped >> options;
    // A later mount may hide an earlier one, so it is tried first.
    mounts.insert(mounts.begin(),
                  {type == "cgroup2" ? kUnified : options, root == "/" ? "" : unescaped(root), unescaped(point)});
  }
  return mounts;
}

// Finds the cgroup of a controller. `memberships` are the lines "ID:CONTROLLERS:PATH" of /proc/PID/cgroup.
std::optional<Cgroup> find_cgroup(const std::vector<std::string>& memberships, const std::string& controller) {
  static const auto& mounts = *new std::vector<Mount>(read_mounts());  // Threads may use it while the process exits.
  for (const std::string& line : memberships) {
    const size_t begin = line.find(':') + 1, end = line.find(':', begin);
    if (end == std::string::npos || !lists(line.substr(begin, end - begin), controller)) continue;
    const std::string path = line.ends_with(":/") ? "" : line.substr(end + 1);
    for (const Mount& mount : mounts) {
      if (!lists(mount.controllers, controller) || !(path + "/").starts_with(mount.root + "/")) continue;
      const std::string below = path.substr(mount.root.size());
      if (!below.starts_with("/..")) return Cgroup{mount.point, below};  // Else it is outside this cgroup namespace.
    }
  }
  return std::nullopt;
}

// Both versions show a frozen ancestor in the files of its descendants.
bool read_frozen(int pid) {
  const std::string proc = "/proc/" + std::to_string(pid);
  const auto memberships = lines_of(proc + "/cgroup");
  const auto v1 = find_cgroup(memberships, "freezer"), v2 = find_cgroup(memberships, kUnified);
  if (v1 && has_line(v1->mount_point + v1->path + "/freezer.state", "FROZEN")) return true;
  if (v2) return has_line(v2->mount_point + v2->path + "/cgroup.events", "frozen 1");
  // Another container's cgroup is not mounted here, but the kernel may name the function in which the process sleeps.
  return has_line(proc + "/wchan", "do_freezer_trap");
}

}  // namespace

std::vector<std::string> cgroup_directories(const std::string& controller) {
  const auto memberships = lines_of("/proc/self/cgroup");
  auto cgroup = find_cgroup(memberships, controller);
  if (!cgroup) cgroup = find_cgroup(memberships, kUnified);
  if (!cgroup) return {};
  std::vector<std::string> directories;
  const std::string path = cgroup->path + "/";
  for (size_t end = 0; end != std::string::npos; end = path.find('/', end + 1))
    directories.push_back(cgroup->mount_point + path.substr(0, end));
  return directories;
}

bool is_frozen(int pid) {
  // A direct-mapped cache: each entry is a pid and the interval in which that process was found not frozen.
  static std::array<std::atomic<uint64_t>, 251> thawed;
  std::atomic<uint64_t>& slot = thawed[size_t(pid) % thawed.size()];
  const uint64_t entry = (uint64_t(Deadline::now() / kFreezerInterval) << 32) | uint32_t(pid);
  if (slot == entry) return false;
  if (read_frozen(pid)) return true;
  slot = entry;
  return false;
}

}  // namespace pycoll
