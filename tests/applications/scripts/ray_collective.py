"""The calls of ray.util.collective between two actors, on tensors and on a NumPy array."""

import ray
import task
import torch
from ray.util import collective


@ray.remote
class Worker:
    def run(self, rank):
        collective.init_collective_group(2, rank, "gloo", "pair")
        torch.manual_seed(rank)
        summed, largest, reduced, broadcast, scattered, message, *gathered = rows = torch.randn(8, 1000)
        collective.allreduce(summed, "pair")
        collective.allreduce(largest.numpy(), "pair", collective.types.ReduceOp.MAX)
        collective.reduce(reduced, 0, "pair")
        collective.broadcast(broadcast, 1, "pair")
        collective.reducescatter(scattered, list(torch.randn(2, 1000)), "pair")
        collective.allgather(gathered, torch.randn(1000), "pair")
        (collective.recv if rank else collective.send)(message, 1 - rank, "pair")
        collective.barrier("pair")
        task.save(rows=rows)
        collective.destroy_collective_group("pair")


ray.init(num_cpus=2, include_dashboard=False, object_store_memory=100 << 20)
workers = [Worker.remote() for _ in range(2)]
ray.get([worker.run.remote(rank) for rank, worker in enumerate(workers)])
ray.shutdown()
