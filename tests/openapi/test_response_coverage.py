"""Every response in the OpenAPI document can be triggered, and no undocumented response occurs."""

import time

from openapi import auth_scenarios as gate
from openapi import batch_scenarios as batches
from openapi import control_scenarios as control
from openapi import query_scenarios as queries
from openapi.recording_broker import RecordingBroker
from support.broker import AsyncTestCase

SCENARIOS = [
    gate.unauthorized_callers, gate.rate_limited_callers, gate.callers_at_their_quota, gate.password_queue_full,
    control.invalid_requests, control.state_conflicts, control.overload, control.locked_registry, control.shutdown_in_progress,
    batches.invalid_requests, batches.views, batches.named_cursors, batches.taken_over, batches.evicted_rows,
    batches.retention_errors, batches.locked_journal, batches.overload,
    queries.query_errors,
]


class OpenApiResponseCoverage(AsyncTestCase):
    maxDiff = None

    async def test_observed_responses_match_the_openapi_document(self):
        for scenario in SCENARIOS:
            started_at = time.monotonic()
            with self.subTest(scenario=f"{scenario.__module__}.{scenario.__name__}"):
                await scenario()
            print(f"{scenario.__module__}.{scenario.__name__} {time.monotonic() - started_at:.1f} s", flush=True)
        ledger = RecordingBroker.ledger
        with self.subTest("every documented response was observed"):
            self.assertEqual(ledger.missing(), [])
        with self.subTest("every response in the API contracts is documented"):
            self.assertEqual(ledger.undescribed(), [])
        print(f"{sum(map(len, ledger.had.values()))} answers of {len(ledger.had)} operations", flush=True)
