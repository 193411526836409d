"""FSDP2 inside two sites of two ranks, and local-step optimizers between them."""

import copy
import warnings
from functools import partial

import pytest
from support.launch import run_group

pytest.importorskip("torch")
import torch._dynamo  # It is imported once for all forked ranks.
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import pycoll
import pycoll.elastic.snapshot

STREAMING = partial(pycoll.DiLoCo, sync_every=4, fragments=2, delay=1, codec="int4")
INPUT = torch.linspace(-1, 1, 6)


def network(mesh=None, seed=0, **how):
    """The first layer has uneven shards and a plain bias. The last one has empty shards."""
    torch.manual_seed(seed)
    model = torch.nn.Sequential(torch.nn.Linear(6, 9), torch.nn.Tanh(), torch.nn.Linear(9, 1))
    return fully_shard(model, mesh=mesh, ignored_params={model[0].bias}, **how) if mesh else model


def make(kind, mesh, comm=None, inner=torch.optim.Adam, **how):
    model = network(mesh, dist.get_rank() // 2, **how)
    return model, kind(inner(model.parameters(), lr=0.05), model.named_parameters(), comm)


def train(model, optimizer, steps, clip=None):
    """A site's ranks have the same data, since FSDP2 does not average the plain bias's gradient."""
    for step in steps:
        x = torch.randn(4, 6, generator=torch.Generator().manual_seed(2 * step + dist.get_rank() // 2))
        (model(x) - x[:, :1]).square().mean().backward()
        if clip:
            optimizer.clip_grad_norm_(clip)
        optimizer.step()
        optimizer.zero_grad()


def weights(model):
    return torch.cat(
        [(p.full_tensor() if hasattr(p, "full_tensor") else p).flatten() for p in model.state_dict().values()]
    )


def shards_train_as_whole_parameters(comm, mesh):
    kind, results = partial(pycoll.DiLoCo, sync_every=4, fragments=4), []
    for inside, between in (None, mesh["site"]), (mesh["shard"], mesh["site"]), (mesh["shard"], mesh):
        model, optimizer = make(kind, inside, between, torch.optim.Adagrad)  # It has state from the start.
        train(model, optimizer, range(5), clip=0.1)
        with torch.no_grad():  # Each evaluation leaves the root unsharded.
            outputs = [model(INPUT)]
            with optimizer.global_parameters():
                outputs.append(model(INPUT))
            outputs.append(model(INPUT))
            optimizer.synchronize()
            results.append(torch.cat([*outputs, model(INPUT), weights(model)]))
        torch.testing.assert_close(results[-1], results[0])
        optimizer.close()
    assert sum(each["elements"] for each in optimizer.stats()["fragments"]) == (30 + 9 + 10, 24 + 9)[comm.rank % 2]


def replicas_stay_equal_under_a_codec(comm, mesh):
    policy = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)
    model, optimizer = make(
        partial(pycoll.SparseLoCo, sync_every=2, codec="tiles:0.3"), mesh["shard"], mp_policy=policy
    )
    train(model, optimizer, range(3))
    model[2].requires_grad_(False)
    train(model, optimizer, range(3, 5))
    optimizer.synchronize()
    assert torch.equal(weights(model), comm.broadcast(weights(model)))
    with pytest.raises(pycoll.InvalidArgument, match=r"the state is of shard \[\d\] of \[2\], wanted shard"):
        optimizer.load_state_dict(comm.allgather_object(optimizer.state_dict())[comm.rank ^ 1])
    optimizer.close()


def different_shards_are_not_averaged(mesh):
    for inside, between in (mesh["shard"], mesh["shard"]), (mesh, mesh["site"]), (mesh, None):
        with pytest.raises(pycoll.InvalidArgument, match="wanted each shard once in each of several sites"):
            make(pycoll.LocalSGD, inside, between)


def by_snapshot(folder, saved, fresh):
    for things, use in (saved, lambda snapshot: snapshot.save(1)), (fresh, pycoll.Snapshot.load):
        use(snapshot := pycoll.Snapshot(*things, directory=folder))
        snapshot.close()


def as_stateful(folder, saved, fresh):
    dcp.async_save({"weights": saved[0], "optimizer": saved[1]}, checkpoint_id=folder).result(60)
    dcp.load({"weights": fresh[0], "optimizer": fresh[1]}, checkpoint_id=folder)


def as_state_dict(folder, saved, fresh):
    state = {"model": saved[0], "optimizer": copy.deepcopy(saved[1].state_dict())}
    dcp.async_save(state, storage_writer=dcp.FileSystemWriter(folder)).result(60)  # This writer stages by itself.
    dcp.load(state := {"model": fresh[0], "optimizer": fresh[1].state_dict()}, checkpoint_id=folder)
    fresh[1].load_state_dict(state["optimizer"])


def by_get_state_dict(folder, saved, fresh):
    keys = "model_state_dict", "optim_state_dict"
    dcp.save(dict(zip(keys, get_state_dict(*saved), strict=True)), checkpoint_id=folder)
    dcp.load(state := dict(zip(keys, get_state_dict(*fresh), strict=True)), checkpoint_id=folder)
    set_state_dict(*fresh, **state)


def resumes_with_the_same_bits(folder, build, ways):
    saved, straight, runs = build(), build(), [build() for _ in ways]
    train(*straight, range(9))
    train(*saved, range(6))  # The round is half done, and a fragment is in flight.
    for way, fresh in zip(ways, runs, strict=True):
        way(f"{folder}-{way.__name__}", saved, fresh)
    for model, optimizer in *runs, saved:
        train(model, optimizer, range(6, 9))
        assert torch.equal(weights(model), weights(straight[0]))
    dist.barrier()
    for _, optimizer in *runs, saved, straight:
        optimizer.close()


def inexact_resumes_are_reported(comm, folder):
    model, optimizer = make(STREAMING, None)
    train(model, optimizer, range(1))
    dcp.save({"optimizer": optimizer}, checkpoint_id=folder)
    dcp.load({"optimizer": optimizer}, checkpoint_id=folder)
    model.load_state_dict(network().state_dict())
    with pytest.warns(RuntimeWarning, match="load the model first"):
        train(model, optimizer, range(1))
    flattened = get_state_dict(model, optimizer, options=StateDictOptions(flatten_optimizer_state_dict=True))[1]
    foreign = comm.allgather_object(get_state_dict(model, optimizer)[1])[comm.rank - 1]
    for state, words in (flattened, "flatten_optimizer_state_dict"), (foreign, "must save and load its own"):
        with pytest.raises(pycoll.InvalidArgument, match=words):
            set_state_dict(model, optimizer, model_state_dict={}, optim_state_dict=state)


def an_earlier_layout_loads(folder):
    """Before version 4, a script had to give each rank a key of its own."""
    saved, fresh = (make(pycoll.SparseLoCo, None, inner=torch.optim.SGD) for _ in range(2))
    train(*saved, range(9))
    state, key = saved[1].state_dict(), str(dist.get_rank())
    del state["pycoll"]["fragments"][0]["resets"], state["pycoll_by_rank"]
    dcp.save({key: {**state, "pycoll": {**state["pycoll"], "version": 3}}}, checkpoint_id=folder)
    loaded = fresh[1].state_dict()
    loaded["pycoll"]["fragments"][0]["of_a_later_layout"] = 1
    dcp.load({key: loaded}, checkpoint_id=folder)
    assert loaded["pycoll"]["fragments"][0].keys() == state["pycoll"]["fragments"][0].keys()
    fresh[1].load_state_dict(loaded)
    assert torch.equal(*fresh[1].residuals(), *saved[1].residuals())


def gradient_averaging_resumes_by_get_state_dict(folder):
    codec = pycoll.Compression("sign", intra_node=True, dense_below=0)
    distributed = partial(make, partial(pycoll.DistributedOptimizer, codec=codec), None)
    sharded = partial(make, partial(pycoll.ShardedOptimizer, codec=codec), None)
    served = partial(make, partial(pycoll.PSOptimizer, codec="int8"), None)
    for i, build in enumerate([partial(distributed, inner=torch.optim.SGD), sharded, served]):
        resumes_with_the_same_bits(f"{folder}{i}", build, [by_get_state_dict])
    with pytest.raises(pycoll.InvalidArgument, match="does not support the options full_state_dict"):
        get_state_dict(*sharded(), options=StateDictOptions(full_state_dict=True))
    plain, fresh = make(lambda inner, *_: inner, None), distributed()
    train(*plain, range(2))
    with pytest.warns(RuntimeWarning, match="residuals"):
        by_get_state_dict(folder, plain, fresh)
    assert fresh[1].state[fresh[0][0].weight]["step"] == 2


@pytest.mark.slow
def test_two_sites_of_two_ranks(tmp_path):
    def body(comm):
        warnings.simplefilter("error", RuntimeWarning)
        dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=comm.rank, world_size=4)
        mesh = dist.device_mesh.init_device_mesh("cpu", (2, 2), mesh_dim_names=("site", "shard"))
        shards_train_as_whole_parameters(comm, mesh)
        replicas_stay_equal_under_a_codec(comm, mesh)
        different_shards_are_not_averaged(mesh)
        ways = [by_snapshot, as_stateful, as_state_dict, by_get_state_dict]
        resumes_with_the_same_bits(tmp_path / "sharded", partial(make, STREAMING, mesh["shard"]), ways)
        # get_state_dict() steps an optimizer that has no state, which must not count.
        resumes_with_the_same_bits(tmp_path / "plain", partial(make, STREAMING, None, inner=torch.optim.SGD), ways[3:])
        gossip = partial(pycoll.gossip.GossipOptimizer, overlap=True, codec="int8")
        resumes_with_the_same_bits(tmp_path / "gossip", partial(make, gossip, None), ways[1:])
        inexact_resumes_are_reported(comm, tmp_path / "inexact")
        gradient_averaging_resumes_by_get_state_dict(tmp_path / "averaging")
        an_earlier_layout_loads(tmp_path / "earlier")
        dist.barrier()

    run_group(4, body, 240, 120)
