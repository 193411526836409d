// The end of MPI. MPI_Finalize waits for every rank, whatever has become of it; so ranks first meet where they can see.
#pragma once
#include <string>

namespace pycoll {

class MpiLink;

// Collective over the link. "" once all have come or the seconds are over, else who will not come: "rank 2 exited or
// was killed before the others were done". By default it waits for as long as all live.
std::string last_barrier(MpiLink& link, double seconds = 3e9);

}  // namespace pycoll
