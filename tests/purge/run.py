"""Erased rows and deleted streams leave every file and the bucket, through kills and outages."""

import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS / "support"), str(TESTS / "storage"), str(TESTS / "lake"), str(TESTS / "batches")]

import suite  # noqa: E402

suite.main(Path(__file__).resolve().parent, __doc__)
