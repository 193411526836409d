#include "pool.h"

#include <algorithm>

#include "runtime.h"

namespace stand_in {
namespace {

// The device of each pool. It outlives stand_in_forget(), as do the handles that libraries keep in static variables.
std::map<cudaMemPool_t, int>& pool_devices() {
  static auto& all = *new std::map<cudaMemPool_t, int>;
  return all;
}

}  // namespace

Pool& Pools::of_device(int device) {
  const std::lock_guard lock(mutex_);
  Pool*& pool = default_[device];
  if (!pool) pool = new Pool{.device = device};
  return *pool;
}

cudaMemPool_t Pools::create(int device) {
  const std::lock_guard lock(mutex_);
  auto* const pool = new Pool{.device = device};
  const auto handle = reinterpret_cast<cudaMemPool_t>(pool);
  created_[handle] = pool;
  pool_devices()[handle] = device;
  return handle;
}

void Pools::destroy(cudaMemPool_t handle) {
  const std::lock_guard lock(mutex_);
  created_.erase(handle);
  refuse_if(pool_devices().erase(handle) == 0, cudaErrorInvalidValue);  // kept: some of its memory may still be in use
}

Pool& Pools::at(cudaMemPool_t handle, const Call& call) {
  const std::lock_guard lock(mutex_);
  if (const auto found = created_.find(handle); found != created_.end()) return *found->second;
  for (const auto& [_, pool] : default_)
    if (reinterpret_cast<cudaMemPool_t>(pool) == handle) return *pool;
  if (const auto inherited = pool_devices().find(handle); inherited != pool_devices().end())
    return *(created_[handle] = new Pool{.device = inherited->second});
  report(text(call.name, " got ", handle, ", which is no pool, or no longer"), {call});
}

// The smallest free block that is large enough; else new pages.
Pages Pools::take(Pool& pool, size_t bytes, const Stream& stream) {
  {
    const std::lock_guard lock(mutex_);
    auto best = pool.blocks.end();
    for (auto block = pool.blocks.begin(); block != pool.blocks.end(); ++block) {
      if (block->pages.bytes < bytes || block->pages.bytes > 2 * bytes + 8192) continue;
      if (best != pool.blocks.end() && best->pages.bytes <= block->pages.bytes) continue;
      if (block->stream == &stream || runtime().streams.is_done(block->freed)) best = block;
    }
    if (best != pool.blocks.end()) {
      const Pages pages = best->pages;
      pool.blocks.erase(best);
      return pages;
    }
  }
  const Pages pages = runtime().memory.reserve(bytes, pool.device);
  const std::lock_guard lock(mutex_);
  pool.reserved += pages.bytes;
  return pages;
}

void* Pools::allocate(Pool& pool, size_t bytes, Stream& stream, const Call& call) {
  const Pages pages = take(pool, bytes, stream);
  const Allocation made =
      runtime().memory.add({.device = pool.device, .pages = pages, .made = call, .pool = &pool}, bytes);
  runtime().streams.put(stream, call, [made] { runtime().memory.open(made); });
  const std::lock_guard lock(mutex_);
  pool.used += pages.bytes;
  return reinterpret_cast<void*>(made.begin);
}

void Pools::release(void* at, Stream& stream, const Call& call) {
  const auto found = runtime().memory.find(at);
  refuse_if(found && !found->pool, cudaErrorInvalidValue);
  const auto allocation = runtime().memory.remove(at);
  if (!allocation) report(text(call.name, " got ", at, ", which is not allocated, or no longer"), {call});
  put_back(*allocation, runtime().streams.put(stream, call, [allocation] { runtime().memory.close(*allocation); }),
           &stream);
}

void Pools::put_back(const Allocation& allocation, const Ticket& freed, const Stream* stream) {
  const std::lock_guard lock(mutex_);
  allocation.pool->used -= allocation.pages.bytes;
  if (freed && freed->capture) return;  // whenever the graph is launched it has the memory again
  allocation.pool->blocks.push_back({allocation.pages, freed, stream});
}

void Pools::trim(Pool& pool, size_t keep) {
  const std::lock_guard lock(mutex_);
  std::erase_if(pool.blocks, [&](const FreeBlock& block) {
    if (pool.reserved <= keep || !runtime().streams.is_done(block.freed)) return false;
    pool.reserved -= block.pages.bytes;
    runtime().memory.give_back(block.pages, pool.device);
    return true;
  });
}

void Pools::set(Pool& pool, cudaMemPoolAttr attribute, uint64_t value) {
  const std::lock_guard lock(mutex_);
  refuse_if(!pool.attributes.contains(attribute), cudaErrorInvalidValue);
  pool.attributes[attribute] = value;
}

uint64_t Pools::get(Pool& pool, cudaMemPoolAttr attribute) {
  const std::lock_guard lock(mutex_);
  if (attribute == cudaMemPoolAttrReservedMemCurrent) return pool.reserved;
  if (attribute == cudaMemPoolAttrUsedMemCurrent) return pool.used;
  const auto found = pool.attributes.find(attribute);
  refuse_if(found == pool.attributes.end(), cudaErrorInvalidValue);
  return found->second;
}

}  // namespace stand_in

using namespace stand_in;

CUDA_API cudaDeviceGetDefaultMemPool(cudaMemPool_t* pool, int device) {
  return answer(__func__, [&] {
    want_device(device);
    *pool = reinterpret_cast<cudaMemPool_t>(&runtime().pools.of_device(device));
  });
}
CUDA_API cudaDeviceGetMemPool(cudaMemPool_t* pool, int device) {
  return cudaDeviceGetDefaultMemPool(pool, device);
}
CUDA_API cudaMemPoolCreate(cudaMemPool_t* pool, const cudaMemPoolProps* properties) {
  return answer(__func__, [&] {
    refuse_if(properties->allocType != cudaMemAllocationTypePinned, cudaErrorInvalidValue);
    refuse_if(properties->location.type != cudaMemLocationTypeDevice, cudaErrorInvalidValue);
    want_device(properties->location.id);
    *pool = runtime().pools.create(properties->location.id);
  });
}
CUDA_API cudaMemPoolDestroy(cudaMemPool_t pool) {
  return answer(__func__, [&] { runtime().pools.destroy(pool); });
}
CUDA_API cudaMemPoolTrimTo(cudaMemPool_t pool, size_t keep) {
  return answer(__func__, [&](const Call& call) { runtime().pools.trim(runtime().pools.at(pool, call), keep); });
}
CUDA_API cudaMemPoolSetAttribute(cudaMemPool_t pool, cudaMemPoolAttr attribute, void* value) {
  return answer(__func__, [&](const Call& call) {
    const bool wide = attribute >= cudaMemPoolAttrReleaseThreshold;
    runtime().pools.set(runtime().pools.at(pool, call), attribute,
                        wide ? *static_cast<uint64_t*>(value) : uint64_t(*static_cast<int*>(value)));
  });
}
CUDA_API cudaMemPoolGetAttribute(cudaMemPool_t pool, cudaMemPoolAttr attribute, void* value) {
  return answer(__func__, [&](const Call& call) {
    const uint64_t found = runtime().pools.get(runtime().pools.at(pool, call), attribute);
    if (attribute >= cudaMemPoolAttrReleaseThreshold) {
      *static_cast<uint64_t*>(value) = found;
    } else {
      *static_cast<int*>(value) = int(found);
    }
  });
}
CUDA_API cudaMallocFromPoolAsync(void** to, size_t bytes, cudaMemPool_t pool, cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) {
    *to = nullptr;
    if (!bytes) return;
    auto& pools = runtime().pools;
    *to = pools.allocate(pools.at(pool, call), bytes, runtime().streams.at(stream, call), call);
  });
}
CUDA_API cudaMallocAsync(void** to, size_t bytes, cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) {
    *to = nullptr;
    Stream& on = runtime().streams.at(stream, call);
    if (bytes) *to = runtime().pools.allocate(runtime().pools.of_device(on.device), bytes, on, call);
  });
}
CUDA_API cudaFreeAsync(void* at, cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) {
    if (at) runtime().pools.release(at, runtime().streams.at(stream, call), call);
  });
}
