"""A pytest plugin: --jobs N runs so many files at a time, in processes that are forked after the collection.

Each worker of pytest-xdist would import and collect all tests again.
"""

import multiprocessing.connection
import os
import signal
import traceback
import warnings
from collections import deque
from itertools import groupby, pairwise

import pytest
from _pytest.runner import runtestprotocol


def pytest_addoption(parser):
    parser.addoption("--jobs", type=int, default=1, help="files that run at a time, unless -n or --pdb is given")


class Reporting:
    """A worker's plugin, which sends the results to the parent."""

    def __init__(self, pipe):
        self.pipe = pipe
        self.has_begun = False  # pytest tells a new plugin all earlier warnings, which the parent has.

    def pytest_runtest_protocol(self, item, nextitem):
        self.has_begun = True
        reports, config = runtestprotocol(item, log=False, nextitem=nextitem), item.config
        self.pipe.send([config.hook.pytest_report_to_serializable(config=config, report=each) for each in reports])
        return True

    def pytest_warning_recorded(self, warning_message, nodeid):
        said = warning_message  # The parent may not have imported its class.
        if self.has_begun:
            self.pipe.send((nodeid, str(said.message), said.category.__name__, said.filename, said.lineno))


def work(session, pipe):
    config = session.config
    capture = config.pluginmanager.getplugin("capturemanager")
    capture.resume_global_capture()
    capture.stop_global_capturing()  # Its files are shared with the other workers.
    capture.start_global_capturing()
    capture.suspend_global_capture()
    config.pluginmanager.register(Reporting(pipe))
    while numbers := pipe.recv():
        for item, following in pairwise([*(session.items[number] for number in numbers), None]):
            config.hook.pytest_runtest_protocol(item=item, nextitem=following)


class Worker:
    """The parent's side. `pending` has the numbers of the tests that it was given, and has not reported."""

    def __init__(self, session):
        self.session, self.pending, self.code = session, deque(), None
        self.pipe, theirs = multiprocessing.Pipe()
        self.pid = os.fork()  # pycoll would treat a child of multiprocessing differently.
        if not self.pid:
            try:
                self.pipe.close()
                work(session, theirs)
                os._exit(0)
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(1)
        theirs.close()

    def give(self, numbers):
        """An empty list ends it."""
        self.pending.extend(numbers)
        self.pipe.send(numbers)

    def poll(self):
        """Reports what has come. The pipe may stay open after the worker's end, since tests fork."""
        ended, status = os.waitpid(self.pid, os.WNOHANG)
        self.code = os.waitstatus_to_exitcode(status) if ended else None
        config = self.session.config
        while self.pipe.poll():
            try:
                message = self.pipe.recv()
            except EOFError, OSError:
                break
            if isinstance(message, tuple):
                self._warn(*message)
            else:
                self._log([config.hook.pytest_report_from_serializable(config=config, data=each) for each in message])
        if ended and self.pending:
            item, why = self.session.items[self.pending[0]], f"its worker ended with code {self.code}"
            self._log([pytest.TestReport(item.nodeid, item.location, {}, "failed", why, "call")])

    def _log(self, reports):
        item = self.session.items[self.pending.popleft()]
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in reports:
            item.ihook.pytest_runtest_logreport(report=report)
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)

    def _warn(self, nodeid, text, category, *place):
        message = warnings.WarningMessage(text, type(category, (Warning,), {}), *place)
        arguments = {"warning_message": message, "when": "runtest", "nodeid": nodeid, "location": None}
        self.session.config.hook.pytest_warning_recorded.call_historic(kwargs=arguments)


def pytest_runtestloop(session):
    config, option, items = session.config, session.config.option, session.items
    has_xdist = getattr(option, "numprocesses", None) is not None or hasattr(config, "workerinput")
    if option.jobs < 2 or has_xdist or option.collectonly or option.usepdb or session.testsfailed:
        return None
    config._tmp_path_factory.getbasetemp()  # Otherwise each worker would make one, and remove those of others.
    config.pluginmanager.getplugin("terminalreporter").showfspath = False
    files = deque(list(numbers) for _, numbers in groupby(range(len(items)), lambda number: items[number].path))
    busy, ending = [], []
    try:
        while (files or busy or ending) and not session.shouldfail:
            while files and len(busy) < option.jobs:
                busy.append(Worker(session))
                busy[-1].give(files.popleft())
            multiprocessing.connection.wait([worker.pipe for worker in busy + ending], 0.5)
            for worker in busy + ending:
                worker.poll()
                if worker.code is not None and worker.pending:
                    files.appendleft(list(worker.pending))
                elif worker.code is None and not worker.pending and worker in busy:
                    worker.give(files.popleft() if files else [])
            alive = [worker for worker in busy + ending if worker.code is None]
            busy, ending = [each for each in alive if each.pending], [each for each in alive if not each.pending]
    finally:
        for worker in busy:
            if worker.code is None:
                os.kill(worker.pid, signal.SIGINT)  # Its test then ends the processes that it has started.
    if session.shouldfail:
        raise session.Failed(session.shouldfail)
    return True
