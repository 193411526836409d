"""Changes the encryption key of snapshots. Only their manifests are rewritten."""

import dataclasses
from collections.abc import Iterator
from pathlib import Path

from ...base.files import sync
from ...errors import InvalidArgument
from ...runtime.security.data_keys import Keys
from .folder import put, snapshots_in
from .manifest import MANIFEST, Manifest


def manifests_in(directory: Path) -> Iterator[Path]:
    """Returns the paths of the manifests of all snapshots in `directory`, which may itself be a snapshot.

    Unfinished snapshots are included, since another node may have given them their final name.
    """
    places = (folder / MANIFEST for folder in (directory, *snapshots_in(directory).values()))
    return filter(Path.exists, places)


def rekey_manifest(path: Path, keys: Keys) -> bool:
    """Rewraps a snapshot's data key with the first of `keys`. Returns False if that key wraps it already.

    Raises InvalidArgument if the manifest is damaged, or the snapshot is unencrypted or `keys` do not open it; OSError
    if the manifest cannot be rewritten.
    """
    manifest = Manifest.parse(path)
    if not (before := manifest.encryption):
        raise InvalidArgument(f"Snapshot: {path.parent} is not encrypted, so it has no key to change")
    manifest.authenticate(path, keys)
    after = dataclasses.replace(before, key=keys.rewrap(path.parent, before.key))
    if after != before:
        put(path, dataclasses.replace(manifest, encryption=after).text().encode(), like=path.stat())
        sync(path.parent)
    return after != before
