"""Jobs that are looked at while they run, and a browser to look with."""

import shutil
import subprocess
import sys
import uuid
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from pycoll.cli.top.job import running_jobs
from pycoll.cli.top.view import views
from support.launch import run_command
from support.waiting import until

PYCOLL = [sys.executable, "-m", "pycoll.cli"]
CULPRIT = Path(__file__).parents[1] / "workers" / "culprit.py"
SCREENSHOTS = Path(__file__).parents[2] / "out" / "screenshots"


def command(*words, timeout=120):
    return run_command([*PYCOLL, *map(str, words)], timeout)


@contextmanager
def running(*words):
    """`pycoll WORDS`, once it has printed a line: the process, and that line."""
    with subprocess.Popen([*PYCOLL, *map(str, words)], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process, process.stdout.readline().strip()
        finally:
            process.terminate()


@contextmanager
def faulty_job(how, *options):
    """workers/culprit.py when its fault begins: the launcher, and what --job knows it by."""
    mark = uuid.uuid4().hex[:8]
    with running("run", "-n", 4, "--launcher", "env", "--grace", 0, *options, CULPRIT, how, mark) as (job, line):
        assert line == "now"
        yield job, mark


def view_with(mark, kind, ranks):
    """The job's first view with this verdict. On a busy machine other ranks may really be late before that."""
    with closing(until(lambda: next((job for job in running_jobs() if mark in job.program), None))) as job:
        seen = views(job, 0.2)

        def next_if_so():
            view = next(seen)
            print(verdict := view["verdict"])
            return verdict and (verdict["kind"], verdict["ranks"]) == (kind, ranks) and view

        return until(next_if_so)


@contextmanager
def browser_page(name):
    """Of a headless Chromium. An error in its scripts fails the test; a screenshot goes to out/screenshots."""
    playwright = pytest.importorskip("playwright.sync_api")
    chromium = shutil.which("chromium") or shutil.which("google-chrome") or pytest.skip("no chromium")
    with playwright.sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=chromium, args=["--enable-unsafe-swiftshader"])
        page, errors = browser.new_page(viewport={"width": 1280, "height": 560}), []
        page.set_default_timeout(90_000)
        page.on("pageerror", lambda error: errors.append(error))
        yield page
        page.screenshot(path=SCREENSHOTS / f"{name}.png")
        browser.close()
    assert not errors
