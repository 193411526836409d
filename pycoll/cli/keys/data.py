"""`pycoll keys data` and `pycoll keys rekey`: create and replace the keys that encrypt snapshots and federated states.

Programs pass such a key file as encrypt=. See docs/reference/security.md.
"""

import argparse
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ...errors import InvalidArgument
from ...runtime.security.data_keys import Keys, write_key_file
from ...runtime.security.encrypted_files import rekey_file
from ..error import CommandError


def add_parsers(actions: argparse._SubParsersAction) -> None:
    about = "create a key file for encrypt="
    parser = actions.add_parser("data", help=about, description=about)
    parser.add_argument("file", type=Path, help="the key file to create; it must not exist")
    parser.set_defaults(act=make_key)

    about = "change the key of snapshots or federated states, without rewriting their data"
    parser = actions.add_parser("rekey", help=about, description=about)
    parser.add_argument(
        "paths", nargs="+", type=Path, metavar="PATH", help="a snapshot directory or a federated state file"
    )
    parser.add_argument(
        "--old", required=True, action="append", metavar="FILE", help="current key file; may be repeated"
    )
    parser.add_argument("--new", required=True, metavar="FILE", help="new key file")
    parser.set_defaults(act=rekey)


def make_key(args: argparse.Namespace) -> None:
    key = write_key_file(args.file)
    print(f"{args.file} has key {key.id.hex()}. Keep a copy: what it encrypts cannot be read without it.")


def rekey(args: argparse.Namespace) -> None:
    """Re-keys every file that it can, so that one damaged snapshot does not leave the others under the old key."""
    keys, failures = Keys("keys", [args.new, *args.old]), []
    if not keys.writer:
        raise CommandError("--new is plain, wanted a key file: decrypting would rewrite the data")
    changes = {name: change for path in args.paths for name, change in _rekey_actions(path, keys).items()}
    for name, change in changes.items():
        try:
            print(f"{name}: {'now has' if change() else 'already has'} key {keys.writer.id.hex()}")
        except InvalidArgument as error:
            failures.append(str(error).partition(": ")[2])
        except OSError as error:
            failures.append(f"{name}: {error.strerror}")
    if failures:
        raise CommandError(f"{len(failures)} of {len(changes)} are unchanged: {'; '.join(failures)}")


def _rekey_actions(path: Path, keys: Keys) -> dict[Path, Callable[[], bool]]:
    if not path.is_dir():
        return {path: partial(rekey_file, "keys", path, keys)}
    try:
        from ...elastic.snapshot.rekeying import manifests_in, rekey_manifest
    except ImportError as error:
        raise CommandError(f"snapshots need torch: {error}") from None
    if not (manifests := list(manifests_in(path))):
        raise CommandError(f"{path} has no snapshot")
    return {manifest.parent: partial(rekey_manifest, manifest, keys) for manifest in manifests}
