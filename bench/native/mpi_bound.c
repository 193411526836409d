// Collectives of two ranks in bare MPI, with only what the MPI transport's guarantees cost: the ranks exchange a
// header, a receive into the user's array is staged, and a send that MPI reads from that array is confirmed afterwards.
// bench/run.py mpi_bound calls this, and takes the best of all ways to cut an array into pieces.
#include <mpi.h>
#include <string.h>

enum { kData, kNotice, kHeader = 16, kEager = 15 << 10, kLongest = 4 << 20 };  // Sizes are in floats.
enum Call { kAllreduce, kAllreduceInOneRound, kReduceScatter, kAllgather, kAlltoall, kBroadcast, kSendrecv };

static struct {
  int call, zero_copy, rank;
  float *in, *out;
  size_t count, piece;
} job;
static float outgoing[2][kEager + kHeader], staging[2][kLongest + kHeader];
static MPI_Comm comm = MPI_COMM_NULL;

static size_t least(size_t a, size_t b) {
  return a < b ? a : b;
}

// What arrives is copied to `to`, or added to `addend` and stored there. Either `from` or `to` may be null.
// Two pieces are in flight. Eager pieces are copied before they are sent, so they need no confirmation, and the first
// carries the header. One confirmation covers all long pieces, which is the least that any design needs.
static void exchange(const float* from, float* to, const float* addend, size_t count, int is_first) {
  const size_t piece = job.piece, pieces = (count + piece - 1) / piece;
  const int peer = !job.rank, is_eager = least(piece, count) <= kEager;
  const int in_place = job.zero_copy && !addend && !is_eager;
  MPI_Request requests[2][2], notices[4] = {MPI_REQUEST_NULL, MPI_REQUEST_NULL, MPI_REQUEST_NULL, MPI_REQUEST_NULL};
  // Only a collective's root waits for a header of its peer that has no data behind it.
  if (is_first && (from ? !is_eager : job.call == kBroadcast))
    MPI_Isend(NULL, 0, MPI_BYTE, peer, kNotice, comm, notices);
  if (is_first && (to ? !is_eager : job.call == kBroadcast))
    MPI_Irecv(NULL, 0, MPI_BYTE, peer, kNotice, comm, notices + 1);
  if (to && !is_eager) MPI_Irecv(NULL, 0, MPI_BYTE, peer, kNotice, comm, notices + 2);
  for (size_t i = 0; i < pieces + 2; ++i) {
    float* const buffer = staging[i % 2];
    if (i >= 2) {
      const size_t at = (i - 2) * piece, length = least(piece, count - at);
      MPI_Waitall(2, requests[i % 2], MPI_STATUSES_IGNORE);
      if (from && !is_eager && i == pieces + 1) MPI_Isend(NULL, 0, MPI_BYTE, peer, kNotice, comm, notices + 3);
      if (addend)
        for (size_t k = 0; k < length; ++k) to[at + k] = addend[at + k] + buffer[k];
      else if (to && !in_place)
        memcpy(to + at, buffer, length * sizeof(float));
    }
    if (i >= pieces) continue;
    const size_t length = least(piece, count - i * piece);
    const int all = (int)length + (is_eager && is_first && i == 0 ? kHeader : 0);
    requests[i % 2][0] = requests[i % 2][1] = MPI_REQUEST_NULL;
    if (from && is_eager) memcpy(outgoing[i % 2], from + i * piece, length * sizeof(float));
    if (from)
      MPI_Isend(is_eager ? outgoing[i % 2] : from + i * piece, all, MPI_FLOAT, peer, kData, comm, requests[i % 2]);
    if (to) MPI_Irecv(in_place ? to + i * piece : buffer, all, MPI_FLOAT, peer, kData, comm, requests[i % 2] + 1);
  }
  MPI_Waitall(4, notices, MPI_STATUSES_IGNORE);
}

// The arguments are set apart from the call, so that the timed call from Python costs almost nothing.
void prepare(int call, int zero_copy, float* in, float* out, size_t count, size_t piece) {
  if (comm == MPI_COMM_NULL) MPI_Comm_dup(MPI_COMM_WORLD, &comm);
  MPI_Comm_rank(comm, &job.rank);
  job.call = call;
  job.zero_copy = zero_copy;
  job.in = in;
  job.out = out;
  job.count = count;
  job.piece = least(piece, kLongest);
}

void run(void) {
  float *const in = job.in, *const out = job.out;
  const size_t half = job.count / 2, mine = job.rank * half, theirs = half - mine;
  switch (job.call) {
    case kAllreduce:
      exchange(in + theirs, in + mine, in + mine, half, 1);
      return exchange(in + mine, in + theirs, NULL, half, 0);
    case kAllreduceInOneRound: return exchange(in, in, in, job.count, 1);
    case kReduceScatter: return exchange(in + theirs, out, in + mine, half, 1);
    case kAllgather:
      exchange(in, out + theirs, NULL, half, 1);
      return (void)memcpy(out + mine, in, half * sizeof(float));
    case kAlltoall:
      exchange(in + theirs, out + theirs, NULL, half, 1);
      return (void)memcpy(out + mine, in + mine, half * sizeof(float));
    case kBroadcast: return exchange(job.rank ? NULL : in, job.rank ? in : NULL, NULL, job.count, 1);
    case kSendrecv: return exchange(in, out, NULL, job.count, 1);
  }
}
