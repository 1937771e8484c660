"""Runs the TLS tests in a virtual machine, because most container and cloud kernels lack kernel TLS."""

import os
import subprocess
import sys

import pytest

from support.settings import BINARY, REPOSITORY, TESTS

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(30 * 60)]

PYTEST = [sys.executable, "-m", "pytest", "--timeout=0"]


def run_in_vm(*command, tls_module: bool = True) -> None:
    env = {"VM_TLS": "yes" if tls_module else "no", "STREAMCAST_BIN": os.path.realpath(BINARY), "TLS_KERNEL": "auto"}
    subprocess.run([TESTS / "support/vm/run", *command], cwd=REPOSITORY, env=os.environ | env, check=True)


def test_doctor_accepts_the_guest():
    run_in_vm(os.path.realpath(BINARY), "doctor", "--root", "/tmp")


def test_kernel_specific_cases():
    run_in_vm(*PYTEST, "tests/ktls/guest_cases.py")


def test_tls_suite_with_kernel_tls():
    run_in_vm(*PYTEST, "tests/security/test_broker_tls.py")


def test_fallback_without_the_tls_module():
    run_in_vm(*PYTEST, "tests/security/test_broker_tls.py::KernelTls", tls_module=False)
