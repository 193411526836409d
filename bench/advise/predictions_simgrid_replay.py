"""Replays the schedules of all ranks in SimGrid, for predictions_simgrid.py. It needs no pycoll.

The job comes as JSON on the standard input, and the result goes to the standard output.
"""

import json
import sys
from typing import Any

import simgrid
from simgrid import LinkInRoute, Mailbox, this_actor

# Flows share links by max-min fairness. The default model would add corrections that were fitted to one cluster's TCP.
MODEL = ["--cfg=network/model:CM02", "--cfg=network/crosstraffic:0", "--cfg=network/TCP-gamma:0"]


def make_nodes(job: dict[str, Any]) -> list[simgrid.Host]:
    """Each has a full-duplex link to one switch, and memory for its own ranks' messages, whose copies are compute."""
    zone, nodes = simgrid.NetZone.create_star_zone("cluster"), []
    for number in range(len(job["ranks"]) // job["per_node"]):
        node = zone.create_host(f"node{number}", 1.0).seal()
        link = zone.create_split_duplex_link(f"link{number}", job["bandwidth"]).set_latency(job["latency"] / 2).seal()
        memory = zone.create_link(f"memory{number}", 1e18).seal()
        zone.add_route(node.netpoint, None, None, None, [LinkInRoute(link, LinkInRoute.Direction.UP)], True)
        zone.add_route(node.netpoint, node.netpoint, None, None, [LinkInRoute(memory)], False)
        nodes.append(node)
    zone.seal()
    return nodes


def mailbox_of(rank: int, kind: str, peer: int) -> Mailbox | None:
    names = {"send": f"{rank}-{peer}", "recv": f"{peer}-{rank}"}
    return Mailbox.by_name(names[kind]) if kind in names else None


def run_rank(steps: list[tuple[Any, ...]], ends: list[float]) -> None:
    under_way = {}
    for kind, mailbox, size, ticket in steps:
        if kind == "send":
            under_way[ticket] = mailbox.put_async(True, size), None
        elif kind == "recv":
            under_way[ticket] = mailbox.get_async()
        elif kind == "wait":
            under_way[ticket][0].wait()
            del under_way[ticket]
        else:
            this_actor.sleep_for(size)
    ends.append(simgrid.Engine.clock)


def main() -> None:
    job, ends = json.load(sys.stdin), list[float]()
    engine = simgrid.Engine([sys.argv[0], *MODEL, "--log=root.thresh:warning"])
    nodes = make_nodes(job)
    for rank, steps in enumerate(job["ranks"]):
        own = [(kind, mailbox_of(rank, kind, peer), size, ticket) for kind, peer, size, ticket in steps]
        simgrid.Actor.create(f"rank{rank}", nodes[rank // job["per_node"]], run_rank, own, ends)
    engine.run()
    if len(ends) < len(job["ranks"]):
        sys.exit(f"{len(ends)} of {len(job['ranks'])} ranks came to their end")
    messages = sum(step[0] == "send" for steps in job["ranks"] for step in steps)
    print(json.dumps({"seconds": max(ends), "messages": messages, "version": simgrid.simgrid_version}))


if __name__ == "__main__":
    main()
