"""Paths and test sizes, with their environment overrides."""

import os
import random
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
REPOSITORY = TESTS.parent
#: Downloaded tools, logs and other generated files. Ignored by git.
CACHE = TESTS / ".cache"
TARGET = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
#: The broker under test.
BINARY = os.environ.get("STREAMCAST_BIN", str(TARGET / "quick/streamcast-uring"))
#: Directory of the example programs of the Rust client.
RUST_EXAMPLES = Path(os.environ.get("RUST_EXAMPLES", TARGET / "checked/quick/examples"))
#: The program that runs conformance scenarios with the Rust client.
RUST_SCENARIOS = RUST_EXAMPLES.parent / "client-scenarios"
#: Conformance adapters, which start this broker and the Python reference server.
BROKER_ADAPTER = str(TESTS / "conformance/adapter")
REFERENCE_ADAPTER = str(TESTS / "conformance/adapter_reference.py")
#: True under `pytest --full`.
FULL = bool(os.environ.get("STREAMCAST_TEST_FULL"))


def size(variable: str, *, short: int, full: int) -> int:
    """The size of a test: the environment variable if it is set, otherwise `full` or `short`."""
    return int(os.environ.get(variable) or (full if FULL else short))


def seed() -> int:
    """$SEED, or a new random seed. It is printed, so that the output of a failed test shows it."""
    value = int(os.environ.get("SEED") or random.randrange(1 << 30))
    print(f"SEED={value}")
    return value
