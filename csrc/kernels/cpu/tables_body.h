// Instantiates the bodies for an instruction set. Only the members that are used get compiled.
#pragma once
#include "kernels/cpu/delta_body.h"
#include "kernels/cpu/elias_decode.h"
#include "kernels/cpu/low_rank_team.h"
#include "kernels/cpu/product_body.h"
#include "kernels/cpu/quantize_body.h"
#include "kernels/cpu/reduce_body.h"
#include "kernels/cpu/tables.h"
#include "kernels/cpu/tiles_body.h"
#include "kernels/cpu/topk_body.h"

namespace pycoll::kernels {

template <class Isa>
struct Bodies {
  static constexpr Table kReduce = table_of<Isa>();
  static constexpr QuantizeTable kQuantize = quantize_table_of<Isa>();
  static constexpr TopkTable kTopk = {collect<Isa>};
  static constexpr EliasTable kElias = elias::table_of<Isa>();
  static constexpr ProductTable kProduct = {product::add<Isa>};
  static constexpr LowRankTable kLowRank = {low_rank::run_on<Isa>};
  static constexpr TilesEncoder kDenseTiles = {tiled::encode_dense<Isa>};
  static constexpr TilesTable kTiles = tiled::table_of<Isa>();
  static constexpr DeltaTable kDelta = delta::table_of<Isa>();

  static constexpr Tables all() {
    return {&kReduce, &kQuantize, &kTopk, &kElias, &kProduct, &kLowRank, &kTiles, &kTiles, &kDelta};
  }
  static constexpr Tables without_sparse_tiles_and_delta() {
    return {&kReduce, &kQuantize, &kTopk, &kElias, &kProduct, &kLowRank, &kDenseTiles, nullptr, nullptr};
  }
};

}  // namespace pycoll::kernels
