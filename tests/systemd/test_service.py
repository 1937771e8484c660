"""Runs `guest-checks` in a virtual machine that boots systemd."""

import os
import subprocess

import pytest

from support.settings import BINARY, TESTS


@pytest.mark.exclusive
def test_service_files_work_under_systemd():
    env = os.environ | {"STREAMCAST_BIN": os.path.realpath(BINARY), "VM_SYSTEMD": "yes"}
    subprocess.run([TESTS / "support/vm/run", TESTS / "systemd/guest-checks"], env=env, check=True)
