"""Who keeps a copy of what a rank alone has, for the case that the rank is lost."""

from collections.abc import Sequence


def keepers(node_of: Sequence[int]) -> list[int]:
    """For each rank the one that keeps its part: on the next node, where as many ranks share the work as there are. On
    a single node, the next rank."""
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
