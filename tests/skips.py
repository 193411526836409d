"""A pytest plugin: with --strict-skips, which CI passes, a skip that is not listed here fails the run."""

import re

import pytest

# Each entry has a pattern of test ids and one of reasons.
ALLOWED = [
    # CI has no GPU.
    ("tests/device/", "no CUDA device for torch"),
    # Some tests are about one MPI's features.
    ("", "Open MPI|MPICH ends the job"),
    # These features depend on how the kernel was built, and cannot be installed.
    ("tests/transport/", "^this kernel |/dev/net/tun"),
    ("tests/runtime/environment/test_cgroups.py", "^cgroups "),
    # TensorFlow takes 2 GB, and Perfetto's trace processor is in no package index.
    ("tests/comm/test_immutable_arrays.py", "no tensorflow"),
    ("tests/jax_tests/test_jax_keras.py", "could not import 'keras'"),
    ("tests/runtime/monitor/test_timeline.py", "no trace processor"),
    # The release checks shorten this stage by PYCOLL_TEST_QUICK. A plain `make keras-test` runs the test.
    ("tests/keras_tests/check_keras.py", "^five processes compile the model"),
]


def pytest_addoption(parser):
    parser.addoption("--strict-skips", action="store_true", help="fail on a skip that tests/skips.py does not list")


def pytest_configure(config):
    # The controller of pytest-xdist gets the reports of all workers.
    if config.option.strict_skips and not hasattr(config, "workerinput"):
        config.pluginmanager.register(UnlistedSkips())


class UnlistedSkips:
    def __init__(self):
        self.found = {}

    def pytest_runtest_logreport(self, report):
        if report.skipped and not hasattr(report, "wasxfail"):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            if not any(re.search(tests, report.nodeid) and re.search(why, reason) for tests, why in ALLOWED):
                self.found[report.nodeid] = reason

    pytest_collectreport = pytest_runtest_logreport  # It reports files that are skipped as a whole.

    def pytest_sessionfinish(self, session):
        if self.found and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        for test, reason in self.found.items():
            terminalreporter.line(f"FAILED {test} was skipped, which tests/skips.py does not allow: {reason}", red=True)
