"""PowerSGD's factors and the hook's buckets are optional in a state dict, but are refused if damaged."""

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # optimizers import it, and forked ranks would each do so again
import torch.distributed as dist  # noqa: E402
from support.training_table import Run  # noqa: E402

import pycoll  # noqa: E402


@pytest.mark.parametrize("kind", ["Distributed", "hook"])
def test_optional_keys(kind, tmp_path):
    name, keys = ("hook", ["factors", "buckets"]) if kind == "hook" else ("optimizer", ["factors"])

    def body(comm):
        torch.set_num_threads(1)
        if kind == "hook":
            dist.init_process_group("pycoll", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        with Run(comm, kind, "PowerSGD", "float32") as run:
            run.train(range(3))
            state = run.parts[name].state_dict()
        own = state.get("pycoll", state)
        assert own["factors"].keys() == {"0.weight", "2.weight"}
        with Run(comm, kind, "PowerSGD", "float32") as run:
            for key in keys:
                kept, own[key] = own[key], {"0.weight": "text"}
                with pytest.raises(pycoll.InvalidArgument, match=f"is damaged: .*{key}"):
                    run.parts[name].load_state_dict(state)
                own[key] = kept
            own["factors"]["0.weight"] = torch.ones(3, 5)  # of another rank of approximation
            for key in keys if comm.rank else ():  # so ranks disagree on the buckets, too
                del own[key]
            run.parts[name].load_state_dict(state)
            before = run.held_out()
            run.train(range(3, 6))
            assert run.held_out() < before
            assert len(set(comm.allgather_object(run.held_out()))) == 1

    run_group(2, body, timeout=300, op_timeout=60)
