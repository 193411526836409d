"""A schedule for timing links, in which no rank is in two transfers at once."""

from collections.abc import Iterator, Sequence

Pair = tuple[int, int]  # the lower rank first


def tournament(ranks: Sequence[int], at_once: int | None = None) -> Iterator[list[Pair]]:
    """Yields rounds in which each rank meets each other one once: P-1 rounds for P ranks, or P if P is odd.

    This is the circle method: the first rank stays, and the others rotate by one place each round. at_once: the most
    pairs at the same time; a larger round is split.
    """
    circle: list[int | None] = [*ranks, *[None] * (len(ranks) % 2)]
    half = len(circle) // 2
    for _ in range(len(circle) - 1):
        sides = zip(circle[:half], reversed(circle[half:]), strict=True)
        pairs = [(min(a, b), max(a, b)) for a, b in sides if a is not None and b is not None]
        step = at_once or half
        yield from (pairs[begin : begin + step] for begin in range(0, len(pairs), step))
        circle.insert(1, circle.pop())
