// A bounded in-memory buffer of records: a hash table that folds them by key or, without a fold, a plain list. When it
// is full, it is drained: written to a run in sorted order, and emptied.
#pragma once
#include <atomic>
#include <cstdint>
#include <string>

#include "records/arena.h"
#include "records/key.h"
#include "records/run.h"
#include "records/value.h"

namespace pycoll::records {

class Groups {
 public:
  // Creates a buffer that never uses more than `bytes`, including the array that drain() sorts.
  Groups(Fold fold, Order order, size_t bytes);

  // Adds a record, or returns false if there is no room, so that the caller drains and retries. The fold decides which
  // overload to call.
  bool add(const Key& key, uint64_t hash, Number x);
  bool add(const Key& key, uint64_t hash, uint64_t id);
  bool add(const Key& key, std::string_view value);  // without a fold

  // These prefetch what add() will read: first the key's slot, then the entry that the slot points to.
  void prefetch(uint64_t hash) const { __builtin_prefetch(&slots()[hash & mask_]); }
  void prefetch_entry(uint64_t hash) const { __builtin_prefetch(arena_.data() + slots()[hash & mask_].entry * kUnit); }

  bool empty() const { return !count_; }
  size_t most_record() const;                              // the largest key and value together, in bytes
  void drain(Run& run, const std::atomic<bool>& stopped);  // raises once it is stopped

 private:
  // Places in the arena are counted in units of 8 bytes, so that 32 bits reach 32 GiB. Place 0 means none.
  static constexpr size_t kUnit = 8;
  struct Slot {
    uint32_t hash, entry;
  };
  // A record's header in the arena, which its key follows.
  struct Entry {
    uint32_t key_bytes;
    uint8_t key_type;
    bool real;       // The number is a double.
    bool unordered;  // The set's numbers did not ascend; a difference of 0 starts each new sequence.
    union {
      int64_t whole;
      double value;
      struct {
        uint32_t first, last;
      } chunks;              // the chunk list of a set
      uint32_t value_bytes;  // without a fold: the value lies behind the key
    };
    uint64_t id;  // the last number added to a set
  };
  struct Chunk {
    uint32_t next;
    uint16_t used, room;
  };

  Slot* slots() const { return reinterpret_cast<Slot*>(slots_.data()); }
  template <class T>
  T* at(uint32_t place) const {
    return reinterpret_cast<T*>(arena_.data() + place * kUnit);
  }
  char* key_of(Entry* entry) const { return reinterpret_cast<char*>(entry + 1); }
  uint32_t allocate(size_t bytes);  // returns 0 if there is no room
  bool grow();
  Entry* find(const Key& key, uint64_t hash);  // inserts a new key; returns null if there is no room
  bool append(Entry& entry, uint64_t difference);
  void put_set(const Entry& entry, std::string& to) const;
  std::string_view value_of(Entry* entry, std::string& room) const;

  Fold fold_;
  Order order_;
  size_t bytes_, used_ = kUnit, count_ = 0;
  Arena arena_, slots_;
  uint64_t mask_ = 0;
  bool is_new_ = false;  // whether the last find() inserted its key
};

}  // namespace pycoll::records
