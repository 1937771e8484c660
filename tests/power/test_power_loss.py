"""The power loss tests that run by default. The `blackout` suite has the remaining ones, and XFS."""

import unittest

import pytest

from power.power_loss_cases import PowerLossMixin


@pytest.mark.slow
class Ext4(PowerLossMixin, unittest.TestCase):
    kind = "ext4"
