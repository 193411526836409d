"""Changes the key of snapshots. Only their manifests are written anew."""

import dataclasses
from collections.abc import Iterator
from pathlib import Path

from ...base.files import sync
from ...errors import InvalidArgument
from ...runtime.security.data_keys import Keys
from .folder import put, snapshots_in
from .manifest import MANIFEST, Manifest


def manifests_in(directory: Path) -> Iterator[Path]:
    """Returns the manifests of the snapshots in a directory, or its own if it is a snapshot. Unfinished snapshots
    count, since another node may have given them their final name."""
    places = (folder / MANIFEST for folder in (directory, *snapshots_in(directory).values()))
    return filter(Path.exists, places)


def rekey_manifest(path: Path, keys: Keys) -> bool:
    """Rewraps a snapshot's data key with the first of `keys`. Returns False if that key wraps it already. Raises
    InvalidArgument or OSError."""
    manifest = Manifest.parse(path)
    if not (before := manifest.encryption):
        raise InvalidArgument(f"Snapshot: {path.parent} is not encrypted, so it has no key to change")
    manifest.authenticate(path, keys)
    after = dataclasses.replace(before, key=keys.rewrap(path.parent, before.key))
    if after != before:
        put(path, dataclasses.replace(manifest, encryption=after).text().encode(), like=path.stat())
        sync(path.parent)
    return after != before
