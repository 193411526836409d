"""Runs scripts that never name pycoll over Gloo, and again under the switch that replaces Gloo.

    make apps-test APPS="trainer deepspeed"

The results must be Gloo's, pycoll must have carried them, and no Gloo backend may have been made. The output of each
run stays in out/applications. `generate` downloads a model of 270 MB once.
"""

import argparse
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from huggingface_hub import snapshot_download
from huggingface_hub.utils import disable_progress_bars

from .catalog import APPLICATIONS, MODEL
from .checks import check_gloo, check_replaced, compare
from .start import OUT, Failure, run


def parse():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(APPLICATIONS), help=f"{', '.join(APPLICATIONS)} (all)")
    parser.add_argument("--oldest", type=Path, metavar="PYTHON", help="the quick ones also run with this one's torch")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - set(APPLICATIONS):
        parser.error(f"{min(unknown)!r} is not one of {', '.join(APPLICATIONS)}")
    return arguments


def verify(application, python, folder):
    """Returns what was shown, or raises Failure."""
    if MODEL in application.command:
        disable_progress_bars()
        try:
            snapshot_download(MODEL, allow_patterns=["*config.json", "tokenizer.json", "model.safetensors"])
        except OSError as error:
            raise Failure(f"cannot download {MODEL}: {error}") from None
    shutil.rmtree(folder, ignore_errors=True)
    run(application, python, folder / "gloo", replaced=False)
    check_gloo(application, folder / "gloo")
    run(application, python, folder / "replaced", replaced=True)
    operations, nbytes = check_replaced(application, folder / "replaced")
    difference = compare(application, folder / "gloo", folder / "replaced")
    results = f"within {difference:.1e} of Gloo's" if difference else "equal to Gloo's"
    return f"{results}; pycoll carried {operations:,} operations, {nbytes:,} bytes"


def count_failures(python, names):
    program = "import torch; print(torch.__version__)"
    version = subprocess.check_output([python, "-c", program], text=True, timeout=300).strip()
    print(f"torch {version}", flush=True)
    failures = 0
    for name in names:
        began = time.monotonic()
        try:
            verdict = f"ok: {verify(APPLICATIONS[name], python, OUT / version / name)}"
        except Failure as failure:
            verdict = f"FAILED: {failure}"
            failures += 1
        print(f"  {name:17}{time.monotonic() - began:4.0f} s  {verdict}", flush=True)
    return failures


def main():
    arguments = parse()
    failures = count_failures(Path(sys.executable), arguments.names)
    if arguments.oldest and (quick := [name for name in arguments.names if APPLICATIONS[name].quick]):
        failures += count_failures(arguments.oldest.absolute(), quick)
    return bool(failures)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # The ranks are ended on the way out.
    sys.exit(main())
