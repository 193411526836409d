#include "core/dry_run.h"

#include <utility>

namespace pycoll {
namespace {

thread_local const DryRun* this_dry_run = nullptr;

}  // namespace

std::atomic<int> DryRun::running_{0};

DryRun::DryRun(Observer observer) : observer_(std::move(observer)) {
  this_dry_run = this;
  ++running_;
}

DryRun::~DryRun() {
  --running_;
  this_dry_run = nullptr;
}

bool DryRun::observe(Task task, size_t count) {
  if (this_dry_run) this_dry_run->observer_(task, count);
  return this_dry_run;
}

}  // namespace pycoll
