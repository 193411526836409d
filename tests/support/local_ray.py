"""Keeps a Ray cluster of the tests on loopback, and from asking any service about the machine."""

from pathlib import Path


def ray_variables(home: Path) -> dict[str, str]:
    """The environment of a program that calls ray.init(). home: a folder of the test's own."""
    # Without this file Ray asks the metadata services of three clouds where it is, even with usage statistics off.
    (home / "ray_bootstrap_config.yaml").write_text("{}\n")
    return {
        "HOME": str(home),
        "RAY_ADDRESS": "local",
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # On Linux too, this makes loopback the node's address.
        "TPU_VISIBLE_CHIPS": "",  # Ray asks a metadata service about the TPUs that it finds.
    }
