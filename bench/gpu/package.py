"""Packs what `make gpu` needs for a machine without a network: "python -m gpu.package out/pycoll-gpu.tar.xz".

The archive has the committed sources and wheels for several Pythons on machines like this one. There:

    python3 -m tarfile -e pycoll-gpu.tar.xz
    python3 pycoll-gpu/bench/gpu

Wheels are kept without their own compression: so the archive's finds what they have in common, and one for two Pythons
takes hardly more room than one for one.
"""

import io
import lzma
import platform
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from harness import ROOT
from harness.command import parser_of

from gpu.build import OWN

MOST_MIB = 60
PYTHONS = "3.14,3.15"
GLIBCS = (28, 27, 17, 12, 5)  # whose wheels run where glibc is 2.28 or newer; pip wants each named
MOST_WINDOW = 512 << 20  # bytes that are searched for what comes again; unpacking needs them as memory
NAME = "pycoll-gpu"


def fetch(python: str, folder: Path) -> None:
    """Wheels of all packages for a version of Python, from where pip is set up to look."""
    machine = platform.machine()
    platforms = [f"manylinux_2_{minor}_{machine}" for minor in GLIBCS] + [f"manylinux2014_{machine}"]
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"]
    command += ["--only-binary=:all:", "--python-version", python, "--dest", str(folder)]
    command += [word for each in platforms for word in ("--platform", each)]
    command += ["-r", str(ROOT / "requirements" / "gpu.txt"), *OWN, "pip"]
    subprocess.run(command, check=True)


def stored(wheel: Path) -> bytes:
    """The same wheel without compression."""
    out = io.BytesIO()
    with zipfile.ZipFile(wheel) as packed, zipfile.ZipFile(out, "w", zipfile.ZIP_STORED) as plain:
        for entry in packed.infolist():
            copy = zipfile.ZipInfo(entry.filename, entry.date_time)
            copy.external_attr = entry.external_attr  # of programs
            plain.writestr(copy, packed.read(entry))
    return out.getvalue()


def sources() -> Iterator[tuple[tarfile.TarInfo, bytes]]:
    """All that is committed, but for pictures."""
    packed = subprocess.run(
        ["git", "-C", str(ROOT), "archive", "HEAD", ":!docs/images"], check=True, capture_output=True
    ).stdout
    with tarfile.open(fileobj=io.BytesIO(packed)) as tar:
        for entry in tar:
            found = tar.extractfile(entry)
            yield entry, found.read() if found else b""


def pack(archive: Path, wheels: Sequence[Path]) -> None:
    entries = [*sources()]
    entries.append((tarfile.TarInfo("COMMIT"), subprocess.check_output(["git", "-C", str(ROOT), "rev-parse", "HEAD"])))
    for wheel in sorted(wheels, key=lambda path: path.name):  # what is alike side by side
        entries.append((tarfile.TarInfo(f"wheels/{wheel.name}"), stored(wheel)))
    window = min(MOST_WINDOW, max(1 << 20, sum(len(content) for _, content in entries)))
    archive.parent.mkdir(parents=True, exist_ok=True)
    filters = [{"id": lzma.FILTER_LZMA2, "preset": 1, "dict_size": window}]
    with lzma.open(archive, "w", filters=filters) as out, tarfile.open(fileobj=out, mode="w") as tar:
        for entry, content in entries:
            entry.name, entry.size = f"{NAME}/{entry.name}", len(content)
            tar.addfile(entry, io.BytesIO(content))


def main(words: list[str] | None = None) -> None:
    parser = parser_of(__doc__)
    parser.add_argument("archive", type=Path)
    parser.add_argument("--pythons", default=PYTHONS, help="versions that the machine may have (%(default)s)")
    parser.add_argument("--wheels", type=Path, help="a folder of wheels to take in place of downloading any")
    arguments = parser.parse_args(words)
    with tempfile.TemporaryDirectory(prefix="pycoll-wheels-") as fetched:
        folder = arguments.wheels or Path(fetched)
        if not arguments.wheels:
            for python in arguments.pythons.split(","):
                fetch(python, folder)
        pack(arguments.archive, list(folder.glob("*.whl")))
    size = arguments.archive.stat().st_size / 2**20
    print(f"{arguments.archive}: {size:.1f} MiB, for Python {arguments.pythons} on {platform.machine()}")
    if size > MOST_MIB:
        sys.exit(f"that is more than {MOST_MIB} MiB: choose fewer versions by --pythons")


if __name__ == "__main__":
    main()
