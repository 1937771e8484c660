"""Drives `crates/replication` through its example program `log_node`."""

import base64
import contextlib
import json
import os
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.server import dying_with_parent
from support import etcd, s3, settings

# One worker runs them all, so that the servers start once.
pytestmark = pytest.mark.xdist_group("log_backends")
BOTH_BACKENDS = pytest.mark.parametrize("backend", ["bucket", "etcd"])


class Node:
    def __init__(self, process: subprocess.Popen):
        self.process = process

    def send(self, command: str) -> None:
        print(command, file=self.process.stdin, flush=True)

    def answer(self):
        return json.loads(self.process.stdout.readline())

    def __call__(self, command: str):
        self.send(command)
        return self.answer()

    def lead(self) -> "Node":
        assert isinstance(self("read"), list)
        assert self("claim") is True
        return self


@pytest.fixture(scope="module")
def cluster():
    with etcd.Cluster() as cluster:
        yield cluster


@pytest.fixture
def prefix():
    return f"log-{uuid.uuid4().hex}"


@pytest.fixture
def start(prefix):
    """Starts a node of the test's group. Without etcd endpoints, the log is in the bucket."""
    with contextlib.ExitStack() as stack:
        def start(endpoints=(), s3_endpoint=None) -> Node:
            command = [settings.RUST_EXAMPLES / "log_node", uuid.uuid4().hex, f"s3://tables/{prefix}", *endpoints]
            process = stack.enter_context(subprocess.Popen(
                [*dying_with_parent(), *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
                env=os.environ | s3.shared().environment(s3_endpoint)))
            stack.callback(process.kill)
            return Node(process)

        yield start


@pytest.fixture
def endpoints(backend, request):
    return request.getfixturevalue("cluster").endpoints if backend == "etcd" else []


@BOTH_BACKENDS
def test_an_empty_node_recovers_from_the_checkpoint_and_the_trimmed_log(backend, endpoints, start, prefix, request):
    old = start(endpoints).lead()
    assert old("append one 10") == "ok"
    behind = start(endpoints)
    assert behind("read") == ["one"]
    new = start(endpoints).lead()
    for command in ["append two 0", "append three 0", "checkpoint", "append four 600000"]:
        assert new(command) == "ok"

    assert "fenced at slot 3" in old("append stale 0")
    assert new("append five 0") == "ok"
    for node in (start(endpoints), behind):
        assert node("read") == ["one", "two", "three", "four", "five"]

    def numbers(names):
        return [int(name[-20:]) for name in names]

    assert numbers(s3.shared().keys("tables", f"{prefix}/keys/")) == [2]
    if backend == "bucket":
        assert numbers(s3.shared().keys("tables", f"{prefix}/log/")) == [1, 3, 6, 7, 8]
    else:
        cluster = request.getfixturevalue("cluster")
        group = json.load(s3.shared().client().get_object(Bucket="tables", Key=f"{prefix}/group")["Body"])["id"]
        stored = cluster.range(f"streamcast/{group}/log/")["kvs"]
        assert numbers(base64.b64decode(entry["key"]) for entry in stored) == [3, 6, 7, 8, 9, 10]
        assert "compacted" in cluster.range("streamcast/", revision=stored[0]["create_revision"])["message"]


@BOTH_BACKENDS
def test_racing_claims_have_one_winner(endpoints, start):
    nodes, expected = [start(endpoints) for _ in range(3)], []
    with ThreadPoolExecutor(len(nodes)) as pool:
        for round_ in range(settings.size("ROUNDS", short=2, full=50)):
            assert [node("read") for node in nodes] == [expected] * len(nodes)
            won = list(pool.map(lambda node: node("claim"), nodes))
            assert sorted(won) == [False, False, True]
            expected.append(f"round{round_}")
            assert nodes[won.index(True)](f"append {expected[-1]} 100") == "ok"


def test_an_append_survives_lost_and_late_requests(start):
    with s3.FaultProxy(s3.shared().endpoint) as proxy:
        leader, faults = start(s3_endpoint=proxy.endpoint).lead(), ["lose", "refuse", "postpone", "hold", "deny"]
        for fault in faults:
            proxy.fail(fault, method="PUT", path=r"/log/\d+$", times=1)
            assert leader(f"append {fault} 100") == "ok"
        assert [kind for kind, *_ in proxy.struck] == faults
        proxy.heal()
        assert start()("read") == faults


def test_the_race_check_refuses_a_store_with_two_winners(start):
    with s3.FaultProxy(s3.shared().endpoint) as proxy:
        node = start(s3_endpoint=proxy.endpoint)
        assert node("check") == "ok"
        proxy.fail("heedless", method="PUT", header="If-Match")
        assert "does not enforce If-Match" in node("check")


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_the_log_outlives_the_etcd_member_in_use(fault, cluster, start):
    victim = cluster.leader()
    endpoints = sorted(cluster.endpoints, key=lambda endpoint: endpoint != victim.endpoint)
    leader = start(endpoints).lead()
    assert leader("append before 100") == "ok"
    try:
        getattr(victim, fault)()
        assert leader("append during 300000") == "ok"
        assert start(endpoints).lead()("read") == ["before", "during"]
        assert "fenced" in leader("append stale 0")
    finally:
        cluster.heal()


def test_an_append_waits_for_an_etcd_majority(cluster, start):
    leader = start(cluster.endpoints).lead()
    try:
        for member in cluster.members[1:]:
            member.kill()
        leader.send("append waited 100")
        assert "header" not in cluster.members[0].call("kv/range", {"key": "AA=="})
    finally:
        cluster.heal()
    assert leader.answer() == "ok"
    assert start(cluster.endpoints)("read") == ["waited"]
