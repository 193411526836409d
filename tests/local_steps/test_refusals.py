"""What PYCOLL_SYNC_EVERY refuses, stops or leaves as it is."""

import contextlib
import copy
import io

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.local_steps import flat, is_common, loss_of, network, run, train  # noqa: E402
from support.namespaces import missing  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook  # noqa: E402
from torch.distributed.optim import ZeroRedundancyOptimizer  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import pycoll  # noqa: E402

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")


class WithModes(torch.optim.AdamW):
    def train(self):
        pass

    def eval(self):
        pass


def refused(words):
    return pytest.raises(pycoll.InvalidArgument, match=f"PYCOLL_SYNC_EVERY.*{words}")


def test_scripts_that_it_cannot_serve():
    def body(rank):
        with refused("no DistributedDataParallel"):
            train(net := network(), torch.optim.AdamW(net.parameters()), [0])
        with refused("float64"):
            DistributedDataParallel(network().double())
        with refused("communication hook"):
            DistributedDataParallel(network()).register_comm_hook(None, allreduce_hook)
        with refused("join"), DistributedDataParallel(network()).join():
            pass
        model = DistributedDataParallel(network())
        with refused("ZeroRedundancyOptimizer"):
            train(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW), [0])
        with refused(r"eval\(\) would give each host"):
            train(model, WithModes(model.parameters()), [0])

        model = DistributedDataParallel(net := network())
        optimizer = torch.optim.SGD(copies := list(copy.deepcopy(net).parameters()), 0.1)
        with refused(r"'0\.weight' keeps changing"):
            for step in range(4):
                loss_of(model, step).backward()
                for each, kept in zip(net.parameters(), copies, strict=True):
                    kept.grad = each.grad
                optimizer.step()
                torch.nn.utils.vector_to_parameters(flat(copies), net.parameters())

    run([0, 1], body)


def test_a_model_on_some_of_the_ranks():
    def body(rank):
        group, _ = dist.new_subgroups(2)
        with refused("2 of the job's 4 ranks"):
            DistributedDataParallel(network(), process_group=group)

    run([0, 1, 0, 1], body)


@pytest.mark.parametrize(("every", "codec", "words"), [("often", "", "whole number"), (4, "int8", "PYCOLL_CODEC")])
def test_wrong_settings(every, codec, words):
    def body(rank):
        with refused(words):
            DistributedDataParallel(network())

    run([0, 1], body, every, PYCOLL_CODEC=codec)


@pytest.mark.parametrize(("places", "every", "line"), [([0, 0], 4, "on one host"), ([0, 1], 1, "")])
def test_one_host_and_rounds_of_one_step_leave_ddp_as_it_is(places, every, line):
    def body(rank):
        with contextlib.redirect_stderr(io.StringIO()) as said:
            model = DistributedDataParallel(network())
        train(model, torch.optim.AdamW(model.parameters()), range(2))
        assert is_common(each.grad for each in model.parameters())
        assert (line in said.getvalue()) if line and rank == 0 else "SYNC_EVERY" not in said.getvalue()

    run(places, body, every)


@pytest.mark.parametrize(("hosts", "are_shuffled"), [(2, True), (2, False), (5, False)])
def test_hosts_with_different_classes_are_stopped(hosts, are_shuffled):
    def body(rank):
        centres = torch.randn(10, 16)
        model = DistributedDataParallel(nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 10)))
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        torch.manual_seed(rank)
        with contextlib.nullcontext() if are_shuffled else pytest.raises(pycoll.Error, match="shuffle the data"):
            for _ in range(300):
                labels = torch.randint(10, (32,)) if are_shuffled else torch.randint(10 // hosts, (32,)) * hosts + rank
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(centres[labels] + torch.randn(32, 16)), labels).backward()
                optimizer.step()
        assert is_common(model.parameters())

    run(range(hosts), body, 8)
