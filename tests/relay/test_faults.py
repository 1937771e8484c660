"""The fault test: every subscriber of a tree of relays ends with the origin's rows, byte for byte.

SEED repeats the choice of faults, though not their timing. RELAY_FAULTS is their number.
"""

import pytest

from cluster.test_faults import namespaces, start_isolated  # noqa: F401
from relay.fault_run import FAULTS
from support.settings import seed, size

# Every wait in a run has its own timeout.
pytestmark = [pytest.mark.extended, pytest.mark.exclusive, pytest.mark.timeout(4 * 3600)]


def test_subscribers_end_with_the_rows_of_the_origin(namespaces, tmp_path):  # noqa: F811
    faults, history = size("RELAY_FAULTS", short=len(FAULTS), full=100), tmp_path / "history.log"
    with history.open("w") as output:
        process = start_isolated("-m", "relay.fault_run", tmp_path, seed(), faults, scratch=tmp_path, stdout=output)
    try:
        status = process.wait()
    finally:
        process.kill()
    print(history.read_text())
    assert status == 0, f"the logs are in {tmp_path}\n{history.read_text()[-3000:]}"
