#include "device/cuda_aware.h"

#include "core/error.h"
#include "device/trial.h"
#include "transport/device_memory.h"

namespace pycoll {
namespace {

// The message sizes to test, since libraries use different protocols for short and long messages.
constexpr size_t kTried[] = {8, 40 << 10, 3 << 20};
constexpr size_t kLongestTried = kTried[std::size(kTried) - 1];

// Tests that each rank's pattern reaches the next rank in a ring. `memory` holds the sent and the received message.
bool travels(Transport& transport, Trial& trial, DeviceStream& stream, Bytes memory, Deadline deadline) {
  const int rank = transport.rank(), size = transport.size(), next = (rank + 1) % size, prev = (rank + size - 1) % size;
  const Bytes out = memory.first(memory.size() / 2), in = memory.last(out.size());
  trial.run([&] {
    device_runtime().fill(in.data(), std::byte{0}, in.size(), stream.handle());
    upload(out.data(), pattern_of(size_t(rank) + 1, out.size()), stream, deadline);
  });
  std::vector<Transport::Ticket> tickets;
  trial.run([&] {
    tickets.push_back(transport.post_recv(prev, in, DeviceMemory::kDeviceTraffic));
    tickets.push_back(transport.post_send(next, out, DeviceMemory::kDeviceTraffic));
  });
  const auto done = [&] {
    std::erase_if(tickets, [&](Transport::Ticket ticket) { return transport.test(ticket); });
    return tickets.empty();
  };
  trial.await(done, concat("a message of ", out.size(), " bytes"));
  return trial.run([&] {
    PYCOLL_CHECK_AS(DeviceError,
                    download(in.data(), in.size(), stream, deadline) == pattern_of(size_t(prev) + 1, in.size()),
                    "a message of ", in.size(), " bytes came with wrong data");
  });
}

}  // namespace

void try_device_memory(Transport& transport, DeviceStream& stream, Deadline deadline) {
  auto* const memory = dynamic_cast<DeviceMemory*>(&transport);
  if (!memory || memory->state != DeviceMemory::State::claimed) return;
  Net net(transport, deadline);
  Trial trial(net);
  std::byte* room = nullptr;
  bool taken = trial.is_allowed() && trial.run([&] { room = device_runtime().allocate_shared(2 * kLongestTried); });
  for (const size_t bytes : kTried) taken = taken && travels(transport, trial, stream, {room, 2 * bytes}, deadline);
  memory->state = taken ? DeviceMemory::State::taken : DeviceMemory::State::refused;
  // After a failure, messages may still be under way in the memory.
  if (taken)
    memory->trial_memory = {room, [device = stream.device()](std::byte* each) {
                              const OnDevice on(device, std::nothrow);
                              device_runtime().release_shared(each);
                            }};
  else
    trial.log_failure("messages of GPUs go through host memory on their way to MPI");
}

}  // namespace pycoll
