#include "membership/neighbours.h"

#include "pattern/dissemination.h"

namespace pycoll::elastic {

Neighbours::Neighbours(int rank, int size, const Losses& losses) : reported(size) {
  for (const auto& [by, report] : losses.reports) reported |= report.silent;
  const pattern::Dissemination graph{rank, size};
  for (int round = 0; round < graph.rounds(); ++round)
    above.insert(graph.above(round)), below.insert(graph.below(round));
  for (const int direction : {1, -1}) {
    const auto at = [&](int distance) { return (rank + size + direction * distance) % size; };
    int run = 1;
    while (run < size - 1 && (losses.dead.contains(at(run)) || reported.contains(at(run)))) ++run;
    (direction > 0 ? above : below).insert(at(run));
    for (int distance = run + 1; distance < std::min(2 * run, size); ++distance) ahead.insert(at(distance));
  }
}

}  // namespace pycoll::elastic
