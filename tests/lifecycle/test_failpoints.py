"""Kills each lifecycle command at every failpoint; see driver.py."""

import pytest

from lifecycle import driver
from support.settings import size

pytestmark = pytest.mark.extended

#: A broker serves the result of every N-th failpoint, and of the last.
SERVE_EVERY = size("SERVE_EVERY", short=16, full=4)


@pytest.mark.parametrize("command", driver.CASES)
def test_command_completes_after_a_kill_at_any_failpoint(command, tmp_path):
    failures = driver.run(command, driver.CASES[command], driver.Sandbox(tmp_path), SERVE_EVERY)
    assert not failures, "\n".join(failures)
