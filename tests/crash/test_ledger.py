"""Checks that the ledger of the crash test detects each kind of violation."""

import asyncio
import unittest
from unittest import mock

from crash.clients import audit
from crash.ledger import Row, StreamLedger, Subscription
from support.peer import Peer


def frame(offset: int, who: str, n: int, first: int | None = None, size: int = 1) -> bytes:
    return f"[{offset},1700000000000000,{Row.text(who, n, first or n, size)}]".encode()


def stream(*rows, exactly_once: bool = False) -> StreamLedger:
    """A ledger with the rows (who, number[, first, size]) at offsets 1, 2, …"""
    log = StreamLedger("s", exactly_once)
    for offset, row in enumerate(rows, 1):
        log.append(frame(offset, *row))
    return log


class LedgerChecks(unittest.TestCase):
    def assert_violation(self, log: StreamLedger, kind: str | None) -> None:
        log.verify(log.next)
        self.assertEqual(list(log.violations), [kind] if kind else [], log.examples)

    def test_correct_log_has_no_violation(self):
        log = stream(("a", 1), ("b", 1), ("a", 2, 2, 2), ("a", 3, 2, 2), ("b", 4))
        log.acks = [(1, "a", 1), (4, "a", 3)]
        log.seen = [(2, hash(frame(2, "b", 1)))]
        for who, offsets in ((None, [2, 3, 4]), ("a", [3, 4])):
            subscription = Subscription(2, who, "reader")
            subscription.offsets.extend(offsets)
            log.subscriptions.append(subscription)
        self.assert_violation(log, None)

    def test_missing_acked_row(self):
        log = stream(("a", 1))
        log.acks = [(2, "a", 2)]
        self.assert_violation(log, "lost")

    def test_an_ack_with_the_offset_of_another_row(self):
        log = stream(("a", 1), ("b", 1))
        log.acks = [(2, "a", 1)]
        self.assert_violation(log, "lost")

    def test_a_hole_in_an_exactly_once_sequence(self):
        self.assert_violation(stream(("a", 1), ("a", 3), exactly_once=True), "lost")

    def test_a_hole_in_the_log_ends_the_audit(self):
        peer, log = mock.create_autospec(Peer, instance=True), stream()
        peer.first.return_value = b'{"end_offset":4}'
        peer.take.side_effect = [[frame(1, "a", 1), frame(3, "a", 3)], AssertionError("unexpected read after the last frame")]
        with mock.patch.object(Peer, "open", return_value=peer):
            self.assertTrue(asyncio.run(audit(log, 0)))
        self.assert_violation(log, "offsets not dense")

    def test_stalled_replay_ends_the_audit(self):
        peer, log = mock.create_autospec(Peer, instance=True), stream(("a", 1))
        peer.first.return_value = b'{"end_offset":4}'
        peer.take.side_effect = asyncio.Event().wait
        with mock.patch.object(Peer, "open", return_value=peer), mock.patch("crash.clients.TIMEOUT_S", 0.05):
            self.assertTrue(asyncio.run(asyncio.wait_for(audit(log, 0), 60)))
        self.assert_violation(log, "missing")

    def test_changed_row(self):
        log = stream()
        log.append(frame(1, "a", 1).replace(b"xx", b"xy"))
        self.assert_violation(log, "changed")

    def test_duplicate_row(self):
        self.assert_violation(stream(("a", 1), ("a", 2), ("a", 1)), "duplicated")

    def test_rows_out_of_order(self):
        self.assert_violation(stream(("a", 2), ("a", 1)), "reordered")

    def test_batch_without_its_last_row(self):
        self.assert_violation(stream(("a", 1, 1, 3), ("a", 2, 1, 3), ("b", 1)), "torn")

    def test_batch_without_its_first_row(self):
        self.assert_violation(stream(("a", 2, 1, 3), ("a", 3, 1, 3)), "torn")

    def test_reused_offset(self):
        log = stream(("a", 1))
        log.seen = [(1, hash(frame(1, "b", 1)))]
        self.assert_violation(log, "reused")

    def test_missing_delivered_row(self):
        log = stream(("a", 1))
        log.seen = [(2, hash(frame(2, "a", 2)))]
        self.assert_violation(log, "missing")

    def test_gap_in_a_subscription(self):
        for who, offsets, kind in ((None, [1, 3], "missing"), (None, [1, 3, 2], "reordered"), ("a", [1], None), ("a", [3], "missing")):
            with self.subTest(offsets=offsets):
                log = stream(("a", 1), ("b", 1), ("a", 2))
                subscription = Subscription(1, who, "reader")
                subscription.offsets.extend(offsets)
                log.subscriptions = [subscription]
                self.assert_violation(log, kind)
