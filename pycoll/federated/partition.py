"""Even and uneven, label-skewed partitions of a data set over clients.

Each function returns one sorted array of indices per client; every index appears exactly once.
"""

from typing import Any

import numpy as np

from ..errors import InvalidArgument

Partition = list[np.ndarray]


def iid(count: int, clients: int, seed: int = 0) -> Partition:
    """Assigns `count` samples at random; the clients' sample counts differ by at most one."""
    _check_enough_samples("iid", clients, count)
    return _sorted(np.array_split(np.random.default_rng(seed).permutation(count), clients))


def dirichlet(labels: Any, clients: int, alpha: float, seed: int = 0, least: int = 1) -> Partition:
    """Splits each label's samples in shares from Dirichlet(alpha): the smaller alpha, the fewer labels a client has.

    (Yurochkin et al. 2019, "Bayesian nonparametric federated learning", section 4.) Clients that would have fewer than
    `least` samples get the missing ones from the client with the most.

    labels: integers[count]. alpha: above 0, finite.
    """
    labels = _labels("dirichlet", labels)
    _check_enough_samples("dirichlet", clients, labels.size, least)
    _check_alpha("dirichlet", alpha, clients)
    random = np.random.default_rng(seed)
    parts: list[list[np.ndarray]] = [[] for _ in range(clients)]
    for label in np.unique(labels):
        indices = random.permutation(np.flatnonzero(labels == label))
        for part, piece in zip(parts, _cut(indices, random.dirichlet(np.full(clients, alpha))), strict=True):
            part.append(piece)
    return _top_up([np.concatenate(part) for part in parts], least)


def by_label(labels: Any, clients: int, each: int = 2, seed: int = 0) -> Partition:
    """Sorts the samples by label, cuts them into clients * each shards, and gives `each` shards to every client.

    (McMahan et al. 2017, "Communication-efficient learning", section 3: with each=2 most clients have two labels.)
    """
    labels = _labels("by_label", labels)
    if each < 1:
        raise InvalidArgument(f"by_label: each is {each!r}, wanted at least 1")
    _check_enough_samples("by_label", clients, labels.size, each)
    shards = np.array_split(np.argsort(labels, kind="stable"), clients * each)
    order = np.random.default_rng(seed).permutation(len(shards)).reshape(clients, each)
    return _sorted([np.concatenate([shards[i] for i in row]) for row in order])


def by_quantity(count: int, clients: int, alpha: float, seed: int = 0, least: int = 1) -> Partition:
    """Assigns samples regardless of label, with the clients' shares drawn from Dirichlet(alpha)."""
    _check_enough_samples("by_quantity", clients, count, least)
    _check_alpha("by_quantity", alpha, clients)
    random = np.random.default_rng(seed)
    return _top_up(_cut(random.permutation(count), random.dirichlet(np.full(clients, alpha))), least)


def _cut(indices: np.ndarray, shares: np.ndarray) -> Partition:
    return np.split(indices, np.rint(np.cumsum(shares)[:-1] * indices.size).astype(np.int64))


def _top_up(parts: Partition, least: int) -> Partition:
    for small in range(len(parts)):
        while parts[small].size < least:
            largest = int(np.argmax([part.size for part in parts]))
            parts[small] = np.append(parts[small], parts[largest][-1])
            parts[largest] = parts[largest][:-1]
    return _sorted(parts)


def _sorted(parts: Partition) -> Partition:
    return [np.sort(part) for part in parts]


def _labels(caller: str, labels: Any) -> np.ndarray:
    labels = np.asarray(labels)
    if labels.ndim != 1:
        raise InvalidArgument(f"{caller}: labels have shape {list(labels.shape)}, wanted one label a sample")
    return labels


def _check_alpha(caller: str, alpha: float, clients: int) -> None:
    if not 0 < alpha * clients < np.inf:  # The draws are divided by their sum, which must be finite.
        raise InvalidArgument(f"{caller}: alpha is {alpha!r}, wanted a finite number above 0; iid() for even parts")


def _check_enough_samples(caller: str, clients: int, count: int, least: int = 1) -> None:
    if clients < 1 or least < 0 or count < clients * least:
        raise InvalidArgument(
            f"{caller}: got {count} samples for {clients} clients, wanted at least {least} for each of 1 or more"
        )
