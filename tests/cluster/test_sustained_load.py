"""A group with the default timers keeps committing under a load that fills its log."""

import base64
import json
import os
import time
import uuid

import pytest

from cluster.readiness import call
from support import s3
from support.cluster import TIMEOUT_S, Cluster
from support.settings import FULL, size

pytestmark = [pytest.mark.extended, pytest.mark.exclusive, pytest.mark.timeout(3600)]

BATCH_ROWS, ROW_BYTES = 256, 1024
#: The short form lowers the limit of the log's size instead of exceeding the default.
LOAD_BYTES = size("CLUSTER_LOAD_MIB", short=6, full=2048) << 20
REPLICATION = "" if FULL else f"max_log_bytes = {4 << 20}"
#: Only the full form assumes a machine that is not overloaded.
MAX_PAUSE_S = 10 if FULL else TIMEOUT_S


def test_commits_continue_while_the_log_is_checkpointed(tmp_path):
    streams = "[[stream]]\nname = 'bulk'\ndurable = true\n"
    with Cluster("etcd", tmp_path, s3.shared(), streams=streams, replication=REPLICATION) as cluster:
        cluster.start(*cluster.nodes)
        batches, longest_s = LOAD_BYTES // (BATCH_ROWS * ROW_BYTES), 0.0
        for number in range(batches):
            entries = [{"noise": base64.b64encode(os.urandom(ROW_BYTES)).decode()} for _ in range(BATCH_ROWS)]
            body, began = {"entries": entries, "idempotencyKey": uuid.uuid4().hex}, time.monotonic()
            node = cluster.nodes[number % len(cluster.nodes)]
            while (answer := call(node, "POST", "/v1/streams/bulk/entries", body, timeout_s=MAX_PAUSE_S))[0] != 200:
                cluster.assert_running()
                assert time.monotonic() - began < MAX_PAUSE_S, f"batch {number} gets {answer} on {node.name}"
                time.sleep(0.1)
            assert json.loads(answer[1])["offset"] == 1 + number * BATCH_ROWS
            longest_s = max(longest_s, time.monotonic() - began)
        print(f"The slowest of {batches} batches took {longest_s:.1f} s.")
        assert longest_s < MAX_PAUSE_S
