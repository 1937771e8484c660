"""Loss of power on ext4 and XFS: whatever was acknowledged, shown or reported as done is there afterwards. Needs root.

CUTS is how often the power goes under load (default 25 for each file system), SEED repeats a run.
"""

import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS / name) for name in ("support", "batches", "control", "lake")]

import suite  # noqa: E402

suite.main(Path(__file__).resolve().parent, __doc__)
