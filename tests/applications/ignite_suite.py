"""Runs PyTorch-Ignite's own distributed tests over Gloo, and again under the switch that replaces Gloo.

    make ignite-suite IGNITE="--ranks 2 distributed metrics/test_accuracy.py"

No test may fail over Gloo, each must end the same way on every rank under the switch, pycoll must have carried the
second run, and no Gloo backend may have been made in it. The output of each run stays in out/applications/ignite.

As in Ignite's tests/run_cpu_tests.sh, every worker of pytest is a rank and runs every test. The tests that start their
own ranks skip themselves then. The suite uses fixed ports and paths in /tmp, so only one may run on a machine.
"""

import argparse
import shutil
import signal
import sys
from collections import Counter
from pathlib import Path

from .catalog import Application
from .checks import check_gloo, check_replaced, compare_outcomes
from .start import CACHE, OUT, Failure, common_variables, execute

SOURCE = CACHE / "ignite"
TESTS = Path("tests/ignite")
TIMEOUT = 1800
LEFT_OUT = (
    # These download data.
    "handlers/test_lr_finder.py",
    "metrics/nlp/test_rouge.py",
    # These import packages that pycoll's tests do not install.
    "handlers/test_clearml_logger.py",
    "metrics/fairness",
    "metrics/gan/test_fid.py",
    "metrics/gan/test_utils.py",
    "metrics/nlp/test_bleu.py",
    "metrics/rec_sys/test_ndcg.py",
    "metrics/test_dill.py",
    "metrics/test_psnr.py",
    "metrics/test_ssim.py",
    "metrics/vision",
)
TIMED = ("test_idist_methods_overhead", "test_frequency")  # They assert speeds, and so fail on a busy machine.


def parse():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs="*", default=["."], help=f"files and folders in Ignite's {TESTS} (all)")
    parser.add_argument("-n", "--ranks", type=int, default=4, help="(4)")
    arguments = parser.parse_args()
    if arguments.ranks < 2:
        parser.error(f"wanted at least 2 ranks, got {arguments.ranks}")
    for path in arguments.paths:
        if not (SOURCE / TESTS / path).exists():
            parser.error(f"there is no {SOURCE / TESTS / path}")
        if any(Path(path).is_relative_to(left_out) for left_out in LEFT_OUT):
            parser.error(f"{path} is left out, since it downloads data or needs other packages")
    return arguments


def run(paths, ranks, folder, *, replaced):
    """Leaves each rank's outcomes and groups, and the file `log`, in `folder`. Raises Failure."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    Path("/tmp/free_port").unlink(missing_ok=True)  # Ranks would dial the port that an interrupted run left there.
    variables = common_variables(Path(sys.executable), folder)
    for name in ("MASTER_ADDR", "MASTER_PORT", "RANK", "PYTEST_ADDOPTS"):
        variables.pop(name, None)
    variables |= {"WORLD_SIZE": str(ranks), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    if replaced:
        variables["PYCOLL_REPLACE_GLOO"] = "1"
    command = [sys.executable, "-m", "pytest", "-v", "--color=no", "--disable-warnings", "--durations=10"]
    command += ["-p", "xdist.plugin", "-p", "record_tests", "--dist=each", f"--tx={ranks}*popen"]
    command += ["--max-worker-restart=0", "-m", "distributed", "-k", f"not ({' or '.join(TIMED)})"]
    command += [f"--ignore={TESTS / path}" for path in LEFT_OUT] + [TESTS / path for path in paths]
    return execute(command, SOURCE, variables, folder / "log", TIMEOUT)


def verify(paths, ranks):
    """Returns what was shown, or raises Failure."""
    suite = Application("pytest", "python", ranks)
    gloo, replaced = OUT / "ignite" / "gloo", OUT / "ignite" / "replaced"
    if status := run(paths, ranks, gloo, replaced=False):
        raise Failure(f"over Gloo pytest ended with status {status}; see {gloo / 'log'}")
    check_gloo(suite, gloo)
    status = run(paths, ranks, replaced, replaced=True)
    counts = Counter(compare_outcomes(suite, gloo, replaced).values())
    if status:
        raise Failure(f"under the switch pytest ended with status {status}; see {replaced / 'log'}")
    operations, nbytes = check_replaced(suite, replaced)
    return (
        f"{counts['passed']} tests passed and {counts['skipped']} were skipped on {ranks} ranks, as over Gloo; "
        f"pycoll carried {operations:,} operations, {nbytes:,} bytes"
    )


def main():
    arguments = parse()
    try:
        print(f"ignite ok: {verify(arguments.paths, arguments.ranks)}")
    except Failure as failure:
        sys.exit(f"ignite FAILED: {failure}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # The ranks are ended on the way out.
    main()
