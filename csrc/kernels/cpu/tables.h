// The kernels of each instruction set, and the choice among them.
#pragma once
#include "kernels/cpu/delta_table.h"
#include "kernels/cpu/elias_table.h"
#include "kernels/cpu/quantize_table.h"
#include "kernels/cpu/reduce_table.h"
#include "kernels/cpu/tiles_table.h"
#include "kernels/cpu/topk_table.h"
#include "kernels/low_rank.h"
#include "kernels/rotation.h"
#include "kernels/simd.h"

namespace pycoll::kernels {

struct ProductTable {
  void (*add)(const MatrixProduct&);
};

struct LowRankTable {
  decltype(&low_rank::run_task) run;
};

// The kernel tables of one instruction set. An entry is null where the instruction set has no such body, or is not
// compiled in.
struct Tables {
  const Table* reduce;
  const QuantizeTable* quantize;
  const TopkTable* topk;
  const EliasTable* elias;
  const ProductTable* product;
  const LowRankTable* low_rank;
  const TilesEncoder* dense_tiles;  // It takes only the tiles that send every element.
  const TilesTable* tiles;
  const DeltaTable* delta;
};
extern const Tables kScalarTables, kNeonTables, kAvx2Tables, kAvx512Tables;

// Returns the table of the best instruction set that has one and is not above the level in use.
template <class Entry>
const Entry& pick(const Entry* Tables::* entry) {
  static constexpr const Tables* kByLevel[] = {&kScalarTables, &kNeonTables, &kAvx2Tables, &kAvx512Tables};
  size_t level = size_t(simd_level());
  while (!(kByLevel[level]->*entry)) --level;
  return *(kByLevel[level]->*entry);
}

}  // namespace pycoll::kernels
