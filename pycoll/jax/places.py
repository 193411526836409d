"""Supplies jax.distributed.initialize() with the coordinator's address and the ranks under `pycoll run`."""

import os
from typing import Any

from ..runtime.control.sockets import is_loopback
from ..runtime.environment import variables
from ..runtime.environment.job import find_job


def completed(arguments: dict[str, Any]) -> dict[str, Any]:
    """Returns the arguments for jax.distributed.initialize(), with missing ones filled in from the launcher."""
    given = {name: value for name, value in arguments.items() if value is not None}
    job = find_job()
    # JAX finds the ranks of Open MPI 4 by itself, and a program may have asked for a method or for other processes.
    detects = "OMPI_MCA_orte_hnp_uri" in os.environ or given.get("cluster_detection_method") not in (None, "deactivate")
    if job is None or detects or given.get("num_processes", job.size) != job.size:
        return arguments
    # JAX's detection of clusters would ask a cloud's metadata server.
    ours: dict[str, Any] = {"num_processes": job.size, "process_id": job.rank, "cluster_detection_method": "deactivate"}
    if variables.count("LOCAL_WORLD_SIZE", 1) > 1 and not variables.text("JAX_LOCAL_DEVICE_IDS"):
        ours["local_device_ids"] = [int(os.environ["LOCAL_RANK"])]  # One GPU each, as under JAX's own launchers.
    if "coordinator_address" not in given and not variables.text("JAX_COORDINATOR_ADDRESS"):
        # MASTER_PORT is taken by pycoll's rendezvous or by torch's store.
        port = variables.text("JAX_COORDINATOR_PORT") or os.environ["PYCOLL_RUN_JAX_PORT"]
        ours["coordinator_address"] = f"[{job.host}]:{port}" if ":" in job.host else f"{job.host}:{port}"
        if is_loopback(job.host) and not variables.text("JAX_COORDINATOR_BIND_ADDRESS"):
            ours["coordinator_bind_address"] = ours["coordinator_address"]
    return ours | given
