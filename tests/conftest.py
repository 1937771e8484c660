"""pytest options, test scheduling and per-suite log files for all Python suites."""

import gc
import os
import resource
import textwrap
from collections import Counter
from pathlib import Path

import pytest

#: Below this RLIMIT_MEMLOCK, concurrent brokers with many shards (340 KiB each) could exhaust the user's limit.
AMPLE_MEMLOCK_BYTES = 64 << 20


def pytest_addoption(parser):
    parser.addoption("--full", action="store_true", help="run the long version of each test")
    parser.addoption("--suite-logs", type=Path, metavar="DIR", help="append each test's result to DIR/SUITE.log")


def pytest_configure(config):
    if config.getoption("full"):
        # Read by support.settings, in this process and in its children.
        os.environ["STREAMCAST_TEST_FULL"] = "1"
    # Keep the developer's AWS credentials and settings away from the tests, also when pytest runs without xtask.
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
    # With the default threshold, garbage collection dominates large imports and long lists of rows.
    gc.set_threshold(100_000)
    if hasattr(config, "workerinput"):
        limit_cores_if_memlock_is_low(int(config.workerinput["workerid"].removeprefix("gw")))
    elif directory := config.getoption("suite_logs"):
        config.pluginmanager.register(SuiteLogs(directory))


def limit_cores_if_memlock_is_low(worker: int) -> None:
    """Pins an xdist worker to two cores, so that each broker it starts has one shard."""
    limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[1]
    if os.geteuid() != 0 and 0 <= limit < AMPLE_MEMLOCK_BYTES:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, [cores[index % len(cores)] for index in (2 * worker, 2 * worker + 1)])


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Selects the tests of a short run, keeps a class on one xdist worker, and starts slow tests and large classes first."""
    if not config.getoption("full"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("extended")])
        items[:] = [item for item in items if not item.get_closest_marker("extended")]
    if not hasattr(config, "workerinput"):
        return

    def group(item) -> str:
        return item.parent.nodeid if item.cls else item.nodeid

    sizes = Counter(map(group, items))
    slow = {group(item) for item in items if item.get_closest_marker("slow")}
    for item in items:
        if item.cls:
            item.add_marker(pytest.mark.xdist_group(f"{item.module.__name__}.{item.cls.__name__}"))
    items.sort(key=lambda item: (group(item) not in slow, -sizes[group(item)]))


def pytest_runtest_setup():
    # Close the sockets that the previous test left to the garbage collector.
    gc.collect(1)


def pytest_sessionfinish(session, exitstatus):
    """Exits with 0 if all results are in the suite logs, from which xtask counts the failures."""
    is_logged = exitstatus in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
    if session.config.getoption("suite_logs") and is_logged:
        session.exitstatus = pytest.ExitCode.OK


class SuiteLogs:
    """Writes one line per test, `OUTCOME 1.5s TEST_ID`, followed by the indented details of a failure."""

    def __init__(self, directory: Path):
        self.directory = directory
        #: Reports of the setup, subtests, call and teardown of each running test.
        self.pending: dict[str, list] = {}

    def pytest_runtest_logreport(self, report):
        self.pending.setdefault(report.nodeid, []).append(report)
        # xdist reports a crashed worker with the phase "???", and no teardown follows.
        if report.when not in ("setup", "call"):
            self.write(report.nodeid, self.pending.pop(report.nodeid))

    def pytest_collectreport(self, report):
        if not report.passed:
            self.write(report.nodeid, [report])

    def write(self, test_id: str, reports: list) -> None:
        failures = [report for report in reports if report.failed]
        own = [report for report in reports if not isinstance(report, pytest.SubtestReport)]
        skips = [report for report in own if report.skipped]
        seconds = sum(getattr(report, "duration", 0) for report in own)
        outcome = "FAILED" if failures else "SKIPPED" if skips else "PASSED"
        # xdist appends "@" and the name of the test's group.
        text = f"{outcome} {seconds:.1f}s {test_id.partition('@')[0]}"
        if outcome == "SKIPPED" and isinstance(skips[0].longrepr, tuple):
            text += f" ({skips[0].longrepr[2].removeprefix('Skipped: ')})"
        details = [reports[-1].capstdout, reports[-1].capstderr] if failures else []
        for report in failures:
            details += [report.head_line, report.longreprtext]
        lines = [text, *(textwrap.indent(detail.rstrip(), "    ") for detail in details if detail)]
        with open(self.directory / f"{test_id.partition('/')[0]}.log", "a", errors="replace") as log:
            print(*lines, sep="\n", file=log)
