"""Lets a virtual environment import the torch of the Python that runs this: `python3 tools/reuse_torch.py .venv`.

Exits with 1 if there is no torch. Only torch and its requirements are linked, so that the other packages of
this Python stay out of the tests. The links have a folder of their own, which pip never writes to.
"""

import re
import shutil
import sys
import sysconfig
from importlib import metadata
from pathlib import Path


def with_requirements(name: str, found: dict[str, metadata.Distribution]) -> None:
    """Adds the distribution and all that it requires. A requirement that is not installed is for another platform."""
    try:
        distribution = metadata.distribution(name)
    except metadata.PackageNotFoundError:
        return
    if found.setdefault(distribution.metadata["Name"], distribution) is distribution:
        for requirement in distribution.requires or ():
            if name.startswith("cuda") or "extra ==" not in requirement:  # torch asks for extras of cuda-toolkit.
                with_requirements(re.split(r"[^\w.-]", requirement)[0], found)


def top_level_files(distribution: metadata.Distribution) -> set[Path]:
    names = {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}
    names.update((distribution.read_text("top_level.txt") or "").split())
    return {path for name in names if (path := Path(str(distribution.locate_file(name)))).exists()}


def main(environment: Path) -> int:
    packages = environment / "lib" / Path(sysconfig.get_path("stdlib")).name / "site-packages"
    found: dict[str, metadata.Distribution] = {}
    with_requirements("torch", found)
    if "torch" not in found or not packages.is_dir() or (packages / "torch").exists():
        return 1
    version = found["torch"].version
    links = environment / "torch"
    files = {file.name: file for each in found.values() for file in top_level_files(each)}
    if files["torch"].is_relative_to(links):  # This is the environment's own Python, and the links exist.
        return 0
    shutil.rmtree(links, ignore_errors=True)
    links.mkdir()
    for name, file in files.items():
        (links / name).symlink_to(file)
    (packages / "reused_torch.pth").write_text(f"{links}\n")
    torchrun = environment / "bin" / "torchrun"
    torchrun.write_text(f"#!{environment}/bin/python\nfrom torch.distributed.run import main\n\nmain()\n")
    torchrun.chmod(0o755)
    print(f"Reusing torch {version} of {sys.executable}.")
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute()))
