// Collects what a rank's map emits: in Groups as long as memory lasts, then in runs, which are merged once there are
// many.
#pragma once
#include <array>
#include <atomic>
#include <functional>
#include <memory>
#include <string_view>
#include <vector>

#include "records/groups.h"
#include "records/kinds.h"

namespace pycoll::records {

class Collector {
 public:
  // A wrapper around long-running work, which may release Python's lock while it calls the given function.
  using Around = std::function<void(const std::function<void()>&)>;
  Collector(
      Fold fold, Order order, size_t bytes, Folder folder,
      Around around = [](const std::function<void()>& work) { work(); });

  // Adds a record. Raises InvalidArgument if the key's type differs from the first key's.
  void add(const Key& key, Number x);
  void add(const Key& key, uint64_t id);
  void add(const Key& key, std::string_view value);
  // Adds (word, 1) for each word of the text.
  void add_words(std::string_view text);
  // Adds (word, offset of its line) for each word. The text itself starts at byte offset `first`.
  void add_positions(std::string_view text, uint64_t first);

  // Writes what is left in memory to a last run, and frees the memory.
  void finish();
  // Takes more records after finish().
  void resume() { groups_ = Groups(fold_, order_, bytes_); }
  // Merges all runs into one, for a reader that has no room for one buffer per run.
  void compact();
  // Makes the current call and all later ones raise an Error soon. Another thread may call it.
  void stop() { stopped_ = true; }
  const std::vector<std::unique_ptr<Run>>& runs() const { return runs_; }
  // These query all runs: for the bytes per bucket, the records of some buckets, and those between two keys (see Run).
  std::array<uint64_t, kBuckets> bucket_bytes() const;
  std::vector<Segments> of_buckets(const std::vector<bool>& wanted) const;
  std::vector<Segments> between(const Key* from, const Key* to) const;
  uint64_t records() const { return records_; }  // added so far
  size_t spilled() const { return spilled_; }    // bytes written so far because memory was full
  const Kinds& kinds() const { return kinds_; }  // the types of the records added

 private:
  static constexpr size_t kMostRuns = 64;  // runs of one level that are merged into one of the next
  template <class Value>
  void add_hashed(const Key& key, uint64_t hash, const Value& value);
  template <class Value>
  void add_batch(std::string_view text, const Value& value);
  void drain();
  void merge_level(int level);
  void merge_from(size_t first, int level);
  size_t end_of_merge(size_t first) const;

  Fold fold_;
  Order order_;
  size_t bytes_;
  Folder folder_;
  Around around_;
  Groups groups_;
  Kinds kinds_;
  int key_type_ = -1;  // that of the first key
  std::atomic<bool> stopped_ = false;
  std::vector<std::unique_ptr<Run>> runs_;
  uint64_t records_ = 0;
  size_t spilled_ = 0;
};

}  // namespace pycoll::records
