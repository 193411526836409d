"""Chooses which rank keeps a replica of another rank's private state, in case that rank is lost."""

from collections.abc import Sequence


def keepers(node_of: Sequence[int]) -> list[int]:
    """Returns, for each rank, the rank that keeps a replica of its state.

    The replicas of a node's ranks are spread over the ranks of the next node. In a single-node job, rank r's replica is
    kept by rank r + 1, wrapping around.
    """
    members: dict[int, list[int]] = {}
    for rank, node in enumerate(node_of):
        members.setdefault(node, []).append(rank)
    nodes = list(members.values())
    keeper = [0] * len(node_of)
    if len(nodes) == 1:
        return [*range(1, len(keeper)), 0]
    for own, following in zip(nodes, nodes[1:] + nodes[:1], strict=True):
        for i, rank in enumerate(own):
            keeper[rank] = following[i % len(following)]
    return keeper
