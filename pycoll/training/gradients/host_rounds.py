"""The exchange between hosts under PYCOLL_SYNC_EVERY, which `pycoll advise` and codec="auto" predict too."""

from bisect import bisect

from ...codec import TileTopK, most_bytes

#: What a host sends in a round, for each parameter and to all other hosts together. With its headers, a round of 8
#: steps then fits a link that carries a float32 model in 200.
BITS_PER_ROUND = 0.9
_TILE, _FRAGMENTS = 4096, 4


def codec_for(hosts: int) -> TileTopK:
    """Returns the codec of the pseudo-gradients. A host sends to every other, so more hosts send fewer entries."""

    def bits(entries: int) -> float:
        return (hosts - 1) * 8 * most_bytes(TileTopK(entries / _TILE), 256 * _TILE) / (256 * _TILE)

    return TileTopK(max(bisect(range(1, _TILE), BITS_PER_ROUND, key=bits), 1) / _TILE)


def schedule_of(sync_every: int) -> tuple[int, int]:
    """Returns the number of fragments, and the steps that each has to arrive.

    They take turns, so that the link is busy throughout a round. Each gets half a turn more, since their sizes differ.
    """
    fragments = min(_FRAGMENTS, sync_every)
    return fragments, min(3 * sync_every // (2 * fragments), sync_every - 1)
