"""Lists the benchmarks, or starts one: python bench/run.py [NAME [ARGUMENTS]]

`python bench/run.py NAME --help` gives a benchmark's command line, method and options.
"""

import ast
import difflib
import importlib
import sys
from itertools import groupby
from pathlib import Path

MODULES = {
    "algorithms": "collectives.algorithms",
    "background": "collectives.background",
    "busiest_rank": "collectives.busiest_rank",
    "hosts": "collectives.hosts",
    "hosts_segments": "collectives.hosts_segments",
    "jax_collectives": "collectives.jax_collectives",
    "mpi_algorithms": "collectives.mpi_algorithms",
    "mpi_bound": "collectives.mpi_bound",
    "ordinary": "collectives.ordinary",
    "overlap": "collectives.overlap",
    "peers": "collectives.peers",
    "posted_messages": "collectives.posted_messages",
    "scale": "collectives.scale",
    "shared_core": "collectives.shared_core",
    "sum_order": "collectives.sum_order",
    "torch_overhead": "collectives.torch_overhead",
    "codec": "compressors.codec",
    "codec_cost": "compressors.codec_cost",
    "codec_topk": "compressors.codec_topk",
    "compressed": "compressors.compressed",
    "lossless": "compressors.lossless",
    "lossless_coders": "compressors.lossless_coders",
    "synchronization": "compressors.synchronization",
    "weights": "compressors.weights",
    "predictions": "advise.predictions",
    "predictions_simgrid": "advise.predictions_simgrid",
    "shaped_links": "advise.shaped_links",
    "apps": "workloads.apps",
    "auto_choice": "workloads.auto_choice",
    "ddp": "workloads.ddp",
    "finetune_memory": "workloads.finetune_memory",
    "keras_steps": "workloads.keras_steps",
    "many_hosts": "workloads.many_hosts",
    "scripts": "workloads.scripts",
    "sharded": "workloads.sharded",
    "step_time": "workloads.step_time",
    "language_model": "training.language_model",
    "local_steps": "training.local_steps",
    "sites": "training.sites",
    "slow_link": "training.slow_link",
    "time_to_accuracy": "training.time_to_accuracy",
    "training_suite": "training.training_suite",
    "uneven_ranks": "training.uneven_ranks",
    "blocked_join": "recovery.blocked_join",
    "continuation_cost": "recovery.continuation_cost",
    "endurance": "recovery.endurance",
    "hosts_lost": "recovery.hosts_lost",
    "idle": "recovery.idle",
    "last_calls": "recovery.last_calls",
    "newcomer": "recovery.newcomer",
    "outages": "recovery.outages",
    "snapshots": "recovery.snapshots",
    "survivors": "recovery.survivors",
    "survivors_server": "recovery.survivors_server",
    "survivors_torchft": "recovery.survivors_torchft",
    "survivors_ulfm": "recovery.survivors_ulfm",
    "at_rest": "encryption.at_rest",
    "secure": "encryption.secure",
    "strangers": "encryption.strangers",
    "clocks": "tracing.clocks",
    "culprits": "tracing.culprits",
    "top_cost": "tracing.top_cost",
    "trace_cost": "tracing.trace_cost",
    "federated_accuracy": "federations.federated_accuracy",
    "federated_keras": "federations.federated_keras",
    "federated_lora": "federations.federated_lora",
    "federated_rounds": "federations.federated_rounds",
    "secure_aggregation": "federations.secure_aggregation",
    "logistic_regression": "other_systems.logistic_regression",
    "mapreduce": "other_systems.mapreduce",
    "parameter_server": "other_systems.parameter_server",
    "task_pool": "other_systems.task_pool",
    "gpt2": "gpu.gpt2.main",
    "kernels": "gpu.kernels",
    "staging": "gpu.mock_staging",
    "sweep": "sweep.main",
    "readme": "reports.readme",
    "remeasure": "reports.remeasure",
}


def summary_of(module: str) -> str:
    """The first line of the module's docstring, read without importing what the benchmark needs."""
    source = Path(__file__).parent.joinpath(*module.split(".")).with_suffix(".py").read_bytes()
    return (ast.get_docstring(ast.parse(source)) or "").partition("\n")[0]


def listing() -> str:
    lines, width = [__doc__.strip()], max(map(len, MODULES))
    for folder, names in groupby(MODULES, lambda name: MODULES[name].partition(".")[0]):
        lines += ["", f"{folder}/", *(f"  {name:{width}}  {summary_of(MODULES[name])}" for name in names)]
    return "\n".join(lines)


def refusal(name: str) -> str:
    if name != "run" and (Path(__file__).parent / f"{name}.py").is_file():
        return f"{name} has a script of its own: mpirun -n 2 python bench/{name}.py"
    near = dict.fromkeys([*difflib.get_close_matches(name, MODULES), *(each for each in MODULES if name in each)])
    advice = f"did you mean {' or '.join(near)}?" if name and near else "`python bench/run.py` lists them."
    return f"there is no benchmark {name!r}; {advice}"


def main() -> int | None:
    name, *arguments = sys.argv[1:] or ["--help"]
    if name in ("-h", "--help"):
        print(listing())
        return 0
    if name not in MODULES:
        sys.exit(f"bench/run.py: {refusal(name)}")
    sys.argv[:] = [f"run.py {name}", *arguments]  # The first word is the program's name in usage lines and errors.
    return importlib.import_module(MODULES[name]).main()


if __name__ == "__main__":  # Spawned worker processes import this file.
    sys.exit(main())
