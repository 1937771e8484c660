"""Runs the `test_*.py` files of a directory and ends with the line that tests/run counts."""

import argparse
import gc
import sys
import unittest
from pathlib import Path


class Half(unittest.TestSuite):
    """The classes of a suite that the other half has not taken. The first half begins at the front and the second at the back."""

    def __init__(self, suite: unittest.TestSuite, half: int, taken: Path):
        super().__init__(each for file in suite for each in file)
        self.half, self.taken = half, taken
        self._cleanup = False  # It would let go of tests by their place in the order of running.

    def __iter__(self):
        numbered = list(enumerate(super().__iter__()))
        for number, tests in numbered if self.half == 1 else reversed(numbered):
            try:
                (self.taken / str(number)).mkdir()
            except FileExistsError:
                continue
            yield tests


class Tidy(unittest.TextTestResult):
    """Closes the sockets that a test has left to the collector before the next one begins."""

    def startTest(self, test):
        gc.collect(1)
        super().startTest(test)


def main(directory: Path, doc: str) -> None:
    parser = argparse.ArgumentParser(description=doc)
    parser.add_argument("-k", dest="pattern", action="append", help="only tests whose name contains this")
    parser.add_argument("-q", "--quiet", action="store_true")
    parser.add_argument("--half", type=int, choices=(1, 2), help="share the tests with a run of the other half")
    parser.add_argument("--taken", type=Path, help="an empty directory, in which both halves note what they have taken")
    args = parser.parse_args()
    if bool(args.half) != bool(args.taken):
        parser.error("--half and --taken go together")
    # By default the collector takes much of the time of large imports and of long lists of rows.
    gc.set_threshold(100_000)
    sys.path.insert(0, str(directory))
    loader = unittest.TestLoader()
    if args.pattern:
        loader.testNamePatterns = [f"*{pattern}*" for pattern in args.pattern]
    suite = loader.discover(str(directory))
    if args.half:
        suite = Half(suite, args.half, args.taken)
    outcome = unittest.TextTestRunner(verbosity=1 if args.quiet else 2, stream=sys.stdout, resultclass=Tidy).run(suite)
    # A test counts once, however many of its subtests have failed.
    failed = len({getattr(test, "test_case", test).id() for test, _ in outcome.failures + outcome.errors}) + len(outcome.unexpectedSuccesses)
    if loader.errors:
        print(*loader.errors, sep="\n")
    print(f"{outcome.testsRun - failed - len(outcome.skipped)} passed, {failed} failed, {len(outcome.skipped)} skipped")
    sys.exit(1 if failed or not outcome.testsRun else 0)
