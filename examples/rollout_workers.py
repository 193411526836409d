"""Reinforcement learning with one trainer and several workers that generate sequences.

    pycoll run -n 4 examples/rollout_workers.py

A small policy learns to count: a token is rewarded if it is the previous one plus 1. The workers sample sequences from
a bfloat16 model. Rank 0 takes a REINFORCE step on float32 master weights, and `broadcast_weights` sends the workers the
bfloat16 values that the step has changed. The smaller the learning rate, the fewer those are.
"""

import argparse

import torch
from torch import nn

import pycoll

TOKENS, WIDTH, LENGTH, SEQUENCES = 10, 256, 8, 16


def build() -> nn.Module:
    return nn.Sequential(nn.Embedding(TOKENS, WIDTH), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, TOKENS))


@torch.inference_mode()
def generate(policy: nn.Module) -> torch.Tensor:
    tokens = [torch.randint(TOKENS, (SEQUENCES,))]
    for _ in range(LENGTH):
        tokens.append(policy(tokens[-1]).float().softmax(-1).multinomial(1)[:, 0])
    return torch.stack(tokens, 1)


def work(comm: pycoll.Communicator, steps: int) -> None:
    policy = build().bfloat16()
    for _ in range(steps):
        pycoll.broadcast_weights(policy)
        comm.gather_object(generate(policy))


def train(comm: pycoll.Communicator, steps: int, rate: float) -> None:
    policy = build()
    optimizer = torch.optim.AdamW(policy.parameters(), lr=rate)
    for step in range(1, steps + 1):
        weights = {name: tensor.bfloat16() for name, tensor in policy.state_dict().items()}
        sent = pycoll.broadcast_weights(weights)
        sequences = torch.cat(comm.gather_object(None)[1:])
        previous, chosen = sequences[:, :-1].ravel(), sequences[:, 1:].ravel()
        rewards = (chosen == (previous + 1) % TOKENS).float()
        losses = nn.functional.cross_entropy(policy(previous), chosen, reduction="none")
        optimizer.zero_grad()
        (losses * (rewards - rewards.mean())).mean().backward()
        optimizer.step()
        if step in (1, steps) or step % 25 == 0:
            share = sent / sum(tensor.nbytes for tensor in weights.values())
            print(f"step {step:3}: reward {rewards.mean():.2f}, sent {sent:7,} bytes, {share:.1%} of the weights")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200, help="number of training steps")
    parser.add_argument("--lr", type=float, default=2e-5, help="learning rate")
    args = parser.parse_args()
    comm = pycoll.init()
    if comm.size < 2:
        parser.error("this needs a trainer and a worker: start it with pycoll run -n 2, or more ranks")
    torch.manual_seed(comm.rank)
    if comm.rank == 0:
        train(comm, args.steps, args.lr)
    else:
        work(comm, args.steps)


if __name__ == "__main__":
    main()
