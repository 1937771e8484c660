"""Followers: their subscribers, their promotion, and hand-overs."""

import asyncio
import contextlib
import json
import os
import resource
import signal
import socket
import sqlite3
import subprocess

from harness.ws import upgrade
from replication.nodes import GroupCase, Load, Node
from support.batch_api_client import in_thread, until
from support.broker import TIMEOUT_S, A, Closed, Peer, eventually, parsed, row, with_timeout
from support.control_api import control
from support.table_fixtures import WIDER

#: A takeover time that no stall of the machine reaches. A node still takes over at once after a release.
NEVER_S = 600
#: Connections per shard that may wait behind the leadership check under way.
MAX_WAITING_REFUSALS = 1024


def status(node: Node) -> dict:
    return json.loads(node.tool("cluster", "status", "--json"))


def thread_names(node: Node) -> list[str]:
    return subprocess.run(f"cat /proc/{node.process.pid}/task/*/comm", shell=True, capture_output=True, text=True).stdout.split()


def journal_value(node: Node, query: str):
    with contextlib.closing(sqlite3.connect(f"file:{node.root}/journal.db?mode=ro", uri=True)) as journal:
        return journal.execute(query).fetchone()[0]


def files_with(node: Node, text: str) -> list[str]:
    found = []
    for path in node.root.rglob("*"):
        try:
            found += [path.name] if path.is_file() and text.encode() in path.read_bytes() else []
        except FileNotFoundError:
            pass
    return found


async def receive(peer: Peer, last: int) -> list[int]:
    """The offsets that a subscriber receives up to `last`."""
    offsets = []
    while not offsets or offsets[-1] < last:
        offsets += [frame[0] for frame in parsed(await with_timeout(peer.take()))]
    return offsets


async def closed(peer: Peer) -> str:
    try:
        while True:
            await with_timeout(peer.take())
    except Closed as reason:
        return str(reason)


class FollowerCase(GroupCase):
    async def member(self, name: str, proxy=None, takeover_s: float = NEVER_S, head: str = "", **settings) -> Node:
        node = self.node("bucket", proxy, **settings)
        node.replication += f"\nnode = '{name}'"
        node.takeover_s, node.head = takeover_s, head
        await node.start()
        return node

    async def wait_for_replica(self, node: Node, end: int, name: str = "r") -> None:
        """Waits until `node` itself serves the stream up to `end`."""
        async with asyncio.timeout(TIMEOUT_S):
            while (await node.metrics()).get(f'streamcast_stream_end_offset{{stream="{name}"}}') != end:
                await asyncio.sleep(0.05)

    async def wait_for_leadership(self, node: Node) -> None:
        await node.wait_for("leader", bool)


class PromotionTests(FollowerCase):
    async def test_subscribers_of_a_follower_stay_connected_when_the_leader_is_killed(self):
        leader, load = await self.member("a"), Load()
        await load.connect(leader)
        await load.publish()
        follower = await self.member("b", takeover_s=8, replication="")
        found = status(follower)
        self.assertEqual((found["role"], found["node"], found["leader"]), ("follower", "b", "a"))
        self.assertEqual(follower.call("get", "/readyz").status, 200)
        await self.wait_for_replica(follower, 6)
        (replaying, greeting), (live, _) = await follower.attach("r", "?offset=2"), await follower.attach("r")
        self.assertEqual(greeting, (await leader.attach("r", "?offset=2"))[1])
        await load.publish()
        leader.lose_machine()
        await self.wait_for_leadership(follower)
        await load.connect(follower)
        self.assertEqual(load.mark, 10)
        await load.publish()
        self.assertEqual(await receive(replaying, 15), list(range(2, 16)))
        self.assertEqual(await receive(live, 15), list(range(6, 16)))
        self.assertEqual(await follower.stop(), 0)
        self.assertIn("1013", await closed(live))
        self.assertEqual(self.table_ids(), load.acknowledged)

    async def test_a_promoted_follower_has_the_time_and_unique_columns(self):
        leader = await self.member("a")
        follower = await self.member("b", takeover_s=8)
        columns = {"id": {"type": "integer"}, "at": {"type": "integer", "format": "epoch-s"}}
        leader.call("create", "timed", schema={"properties": columns, "required": ["id", "at"]}, key=["id"])
        leader.call("insert", "timed", [{"id": 1, "at": 9}, {"id": 1, "at": 5}])
        leader.tool("alter", "timed", "--time", "at", "--unique", "id,at")
        stored = lambda: journal_value(follower, "SELECT unique_key FROM streams WHERE name = 'timed'")
        await self.wait_for_replica(follower, 3, "timed")
        expected = await eventually(stored, "the follower has no unique key")
        leader.lose_machine()
        await self.wait_for_leadership(follower)
        await follower.wait_for_readiness(200)
        self.assertEqual([entry["offset"] for entry in follower.call("read", "timed", snapshot="latest").json["entries"]], [1])
        self.assertEqual((json.loads(expected)["columns"], stored()), (["id", "at"], expected))

    async def test_a_promoted_follower_has_the_state_that_arrived_after_its_start(self):
        leader = await self.member("a", head="[registry]")
        follower = await self.member("b", head="[registry]")
        schema, wider = leader.home / "a.json", leader.home / "wider.json"
        schema.write_text(json.dumps(A))
        wider.write_text(json.dumps(WIDER))
        entries = [json.loads(row(number)) for number in range(1, 4)]
        leader.call("create", "api", validator="entry.id > 0")
        leader.call("insert", "api", entries, idempotencyKey="insert")
        for name in "declared", "stopped":
            control(leader.port, "create", name, "--schema", schema)
            leader.call("insert", name, entries)
        leader.call("create", "gone")
        leader.call("insert", "r", entries)
        for name, end in ("declared", 4), ("stopped", 4), ("gone", 1), ("r", 4):
            await self.wait_for_replica(follower, end, name)
        peers = {name: (await follower.attach(name))[0] for name in ("declared", "stopped", "gone", "r")}

        control(leader.port, "stop", "stopped")
        leader.call("call", "DELETE", "/v1/streams/gone")
        leader.tool("migrate", "r", "--schema", wider)
        for name in "stopped", "gone", "r":
            self.assertIn("1013", await closed(peers[name]), name)
        await self.wait_for_replica(follower, 4)
        migrated, greeting = await follower.attach("r")
        self.assertEqual(greeting, (await leader.attach("r"))[1])

        leader.call("erase", "api", where={"id": 2})
        self.assertEqual(await leader.stop(), 0)
        await self.wait_for_leadership(follower)
        self.assertTrue(follower.call("insert", "api", entries, idempotencyKey="insert").json["duplicate"])
        self.assertEqual(follower.call("insert", "api", [{"id": 0}]).code, (422, "validation_failed"))
        self.assertEqual(follower.ids("api"), {1: 1, 3: 3})
        for name, peer in ("declared", peers["declared"]), ("r", migrated):
            follower.call("insert", name, entries)
            self.assertEqual(await receive(peer, 6), [4, 5, 6])
        with self.assertRaises(Closed):
            await follower.attach("stopped")
        control(follower.port, "serve", "stopped")
        self.assertEqual(len(follower.ids("stopped")), 3)
        await in_thread(until, lambda: follower.call("get", "/v1/streams/api/erasures").json["erasures"][0]["purgedAt"], 150)


class ForwardingTests(FollowerCase):
    async def test_an_abandoned_handshake_on_a_follower_does_not_supersede_its_publisher(self):
        leader, follower, load = await self.member("a"), await self.member("b"), Load()
        follower.freeze()
        for _ in range(5):
            with socket.create_connection(("127.0.0.1", follower.port)) as abandoned:
                abandoned.sendall(upgrade("/r?publish&publisher=load", follower.port))
        await load.connect(leader)
        follower.signal(signal.SIGCONT)
        self.assertEqual(await follower.publish("r", row(0)), [{"ok": [1]}])
        await load.publish()


class HandoverTests(FollowerCase):
    async def test_the_leadership_moves_to_the_named_node_and_back(self):
        nodes, load = {name: await self.member(name) for name in "abc"}, Load()
        await self.wait_for_replica(nodes["b"], 1)
        subscriber, _ = await nodes["b"].attach("r")
        for old, new in "ac", "ca":
            publisher = await load.connect(nodes[old])
            await load.publish()
            found = json.loads(await in_thread(nodes[old].tool, "cluster", "handover", "--to", new, "--json"))
            self.assertEqual((found["role"], found["leader"]), ("follower", new))
            self.assertIn("1013", await closed(publisher))
            await self.wait_for_leadership(nodes[new])
        await eventually(lambda: thread_names(nodes["a"]).count("doorbell") == 1, "a restart leaks a thread")
        self.assertEqual(json.loads(nodes["a"].tool("cluster", "handover", "--to", "a", "--json"))["role"], "leader")
        await load.connect(nodes["a"])
        await load.publish()
        self.assertEqual(await receive(subscriber, 15), list(range(1, 16)))
        self.assertEqual(await nodes["a"].stop(), 0)
        self.assertEqual(self.table_ids(), load.acknowledged)

    async def test_a_handover_to_a_missing_node_fails_and_the_group_recovers(self):
        node = await self.member("a", takeover_s=0.5)
        done = await in_thread(node.run, "cluster", "handover", "--to", "missing")
        self.assertEqual(done.returncode, 1)
        self.assertIn("the leader is a", done.stderr)
        self.assertEqual(await node.publish("r", row(1)), [{"ok": [1]}])

    async def test_a_node_rejoins_only_after_its_unfinished_migration_has_ended(self):
        proxy, load = self.proxy(), Load()
        node = await self.member("a", proxy, takeover_s=0.5, head="stop_timeout_s = 2")
        await load.connect(node)
        await load.publish()
        (node.home / "wider.json").write_text(json.dumps(WIDER))
        proxy.fail("hold", path="/r-v2/")
        commands = [asyncio.create_task(in_thread(node.run, "migrate", "r", "--schema", node.home / "wider.json"))]
        await eventually(lambda: proxy.struck, "the migration did not look for its new table")
        commands.append(asyncio.create_task(in_thread(node.run, "cluster", "handover", "--to", "missing")))
        leading = "leading the replication group"
        await eventually(lambda: "before rejoining" in node.output() or node.output().count(leading) > 1, "the node did not restart")
        proxy.heal()
        await asyncio.gather(*commands)
        await eventually(lambda: node.output().count(leading) > 1, "the node does not lead again")
        self.assertLess(node.output().index('"operation":"migrate"'), node.output().rindex(leading))
        await self.wait_for_leadership(node)
        await load.connect(node)
        await load.publish()
        self.assertEqual(node.ids(), load.acknowledged)

    async def test_async_mode_has_no_handover(self):
        node = await self.started("async")
        self.assertIn("bucket or etcd mode", node.run("cluster", "handover").stderr)


class DeposedLeaderTests(FollowerCase):
    async def test_a_frozen_leader_acknowledges_nothing_more_and_returns_as_a_follower(self):
        first, load = await self.member("a"), Load()
        await load.connect(first)
        await load.publish()
        subscriber, _ = await first.attach("r")
        first.freeze()
        load.send()
        second = await self.member("b", takeover_s=1)
        await second.wait_for_trim()
        first.signal(signal.SIGCONT)
        self.assertIn("1013", await closed(load.peer))
        self.assertIn("1013", await closed(subscriber))
        await load.connect(second)
        self.assertEqual(load.mark, 5)
        await load.publish()
        await self.wait_for_replica(first, 11)
        self.assertEqual(await second.stop(), 0)
        await self.wait_for_leadership(first)
        await load.connect(first)
        await load.publish()
        expected = {offset: offset for offset in range(1, 16)}
        self.assertEqual((first.ids(), load.acknowledged), (expected, expected))
        self.assertEqual(await first.stop(), 0)
        self.assertEqual(self.table_ids(), expected)

    async def test_a_leader_that_is_cut_off_gives_no_final_refusal(self):
        proxy = self.proxy()
        first = await self.member("a", proxy)
        for name, query, code in ("new", "", "4404"), ("r", "?offset=3", "4416"):
            with self.assertRaisesRegex(Closed, code):
                await first.attach(name, query)
        proxy.fail("refuse")
        attempts = [asyncio.create_task(first.attach(name, query)) for name, query in (("new", ""), ("r", "?offset=3"))]
        read = asyncio.create_task(in_thread(first.call, "read", "new"))
        second = await self.member("b", takeover_s=1)
        second.call("create", "new")
        await second.publish("r", row(1), row(2))
        proxy.heal()
        for attempt in attempts:
            with self.assertRaisesRegex(Closed, "1013"):
                await with_timeout(attempt)
        self.assertEqual((await read).status, 503)

    async def test_the_refusals_that_wait_for_the_log_are_limited(self):
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        proxy = self.proxy()
        node = await self.member("a", proxy, head=f"cores = '{min(os.sched_getaffinity(0))}'")
        proxy.fail("refuse")
        peers = [await Peer.open(node.port, "/missing") for _ in range(MAX_WAITING_REFUSALS + 50)]
        proxy.heal()
        codes = [(await closed(peer))[:4] for peer in peers]
        self.assertLessEqual(set(codes), {"4404", "1013"})
        self.assertLessEqual(codes.count("4404"), MAX_WAITING_REFUSALS + 1)

    async def test_a_leader_that_is_cut_off_fails_no_admin_operation_for_good(self):
        proxy = self.proxy()
        first = await self.member("a", proxy)
        show = "call", "POST", "/v1/admin/show", {"stream": "new"}, {"Content-Type": "application/json"}
        self.assertEqual(first.call(*show).status, 404)
        proxy.fail("refuse")
        shown = asyncio.create_task(in_thread(first.call, *show))
        second = await self.member("b", takeover_s=1)
        await self.wait_for_leadership(second)
        second.call("create", "new")
        proxy.heal()
        # A request that arrives late is forwarded, and one that outlasts the restart loses its connection.
        with contextlib.suppress(ConnectionError):
            self.assertIn((await shown).status, (200, 503))

    async def test_erased_rows_leave_the_files_of_a_former_leader(self):
        first, second = await self.member("a"), await self.member("b")
        first.call("insert", "r", [json.loads(row(1, "kept-text")), json.loads(row(2, "erased-text"))])
        first.tool("flush", "r")
        self.assertTrue(list((first.root / "r").rglob("*.parquet")))
        await in_thread(first.tool, "cluster", "handover")
        await self.wait_for_leadership(second)
        self.assertFalse((first.root / "r").exists())
        second.call("insert", "r", [json.loads(row(3, "erased-text"))])
        await eventually(lambda: files_with(first, "erased-text"), "the follower did not get the row")
        second.call("erase", "r", where={"name": "erased-text"})
        await in_thread(until, lambda: not files_with(first, "erased-text"), 150)


class FollowerJournalTests(FollowerCase):
    async def test_a_follower_evicts_published_rows_and_forwards_older_replays(self):
        leader, load = await self.member("a"), Load()
        follower = self.node("bucket")
        follower.takeover_s, follower.streams = NEVER_S, follower.streams.replace("'unbounded'", "10")
        await follower.start()
        await load.connect(leader)
        for _ in range(10):
            await load.publish()
        await eventually(lambda: journal_value(follower, "SELECT min(first_offset) FROM batches_1") == 41, "the follower keeps published rows")
        (recent, _), (older, _) = await follower.attach("r", "?offset=45"), await follower.attach("r", "?offset=0")
        self.assertEqual(await receive(older, 50), list(range(1, 51)))
        self.assertEqual(await leader.stop(), 0)
        self.assertIn("1013", await closed(older))
        await self.wait_for_leadership(follower)
        await load.connect(follower)
        await load.publish()
        self.assertEqual(await receive(recent, 55), list(range(45, 56)))

    async def test_a_follower_learns_of_expiry_and_retirement_from_the_log(self):
        proxy = self.proxy()
        leader, load = await self.member("a"), Load()
        follower = await self.member("b", proxy)
        await load.connect(leader)
        await load.publish()
        await self.wait_for_replica(follower, 6)
        live, _ = await follower.attach("r", "?offset=1")
        self.assertEqual(await receive(live, 5), [1, 2, 3, 4, 5])
        leader.tool("flush", "r")
        proxy.fail("deny", path="/tables/r/")
        leader.tool("retain", "r", "--max-age", "1s", "--yes")
        async with asyncio.timeout(TIMEOUT_S):
            with self.assertRaisesRegex(Closed, "4416"):
                while True:
                    await follower.attach("r", "?offset=3")
                    await asyncio.sleep(0.1)
        leader.tool("retain", "r", "--max-age", "none", "--yes")
        await load.publish()
        self.assertEqual(await receive(live, 10), [6, 7, 8, 9, 10])
        earliest, _ = await follower.attach("r", "?offset=0")
        self.assertEqual(await receive(earliest, 10), [6, 7, 8, 9, 10])
        self.assertEqual(list(follower.ids()), [6, 7, 8, 9, 10])
        leader.tool("retire", "r", "--yes")
        self.assertIn("1013", await closed(live))

    async def test_a_backup_omits_a_stream_until_it_is_taken_over(self):
        proxy = self.proxy()
        leader, follower = await self.member("a"), await self.member("b", proxy)
        leader.call("create", "plain")
        leader.call("insert", "plain", [{"id": 1}])
        # Any other stream would be out of service until its takeover.
        await eventually(lambda: journal_value(follower, "SELECT count(*) FROM streams WHERE is_stable") == 2, "a stream is not stable")
        await self.wait_for_replica(follower, 2, "plain")
        proxy.fail("deny", path="/tables/plain/")
        self.assertEqual(await leader.stop(), 0)
        await self.wait_for_leadership(follower)
        backups = (follower.run("backup", follower.home / f"backup{number}") for number in range(10_000))
        partial = await in_thread(next, (done for done in backups if done.returncode in (0, 4)))
        self.assertEqual(partial.returncode, 4)
        self.assertRegex(partial.stderr, "plain.*not taken over")
        answer = follower.call("call", "POST", "/v1/query", {"sql": "SELECT * FROM plain"}, {"Content-Type": "application/json"})
        self.assertEqual(answer.status, 503, answer.body)
        listed = follower.call("get", "/iceberg/v1/namespaces/streams/tables").json["identifiers"]
        self.assertEqual(sorted(table["name"] for table in listed), ["plain", "r"])
        proxy.heal()
        await in_thread(until, lambda: next(backups).returncode == 0)

    async def test_a_follower_that_was_outrun_loads_the_checkpoint(self):
        leader, load = await self.member("a"), Load()
        follower = await self.member("b")
        await load.connect(leader)
        follower.freeze()
        await load.publish()
        await leader.wait_for_trim()
        follower.signal(signal.SIGCONT)
        await load.publish()
        await self.wait_for_replica(follower, 11)
        self.assertIn("restarting as a follower", follower.output())


class TableTakeoverTests(FollowerCase):
    async def test_a_stream_whose_tables_are_unreachable_is_retried_alone(self):
        proxy = self.proxy()
        leader, follower = await self.member("a"), await self.member("b", proxy)
        leader.tool("create", "side", "--published", f"{self.url}-side")
        leader.call("insert", "side", [{"id": 1}])
        await eventually(lambda: journal_value(follower, "SELECT max(end_offset) FROM published") == 2, "the row is not published")
        await self.wait_for_replica(follower, 2, "side")
        await eventually(lambda: journal_value(follower, "SELECT min(is_stable) FROM streams"), "the streams are not marked as stable")
        proxy.fail("deny", path="-side")
        self.assertEqual(await leader.stop(), 0)
        await self.wait_for_leadership(follower)
        self.assertEqual(await follower.publish("r", row(1)), [{"ok": [1]}])
        self.assertEqual(follower.call("insert", "side", [{"id": 2}]).status, 200)
        self.assertEqual(follower.call("read", "side").status, 503)
        await follower.wait_for_trim()
        proxy.heal()
        await eventually(lambda: follower.call("read", "side").status == 200, "the stream did not return")
        self.assertEqual(follower.ids("side"), {1: 1, 2: 2})

    async def test_a_new_leader_downloads_no_file_and_replays_from_the_bucket(self):
        proxy, leader = self.proxy(), await self.member("a", lake="")
        leader.tool("create", "plain")
        leader.call("insert", "plain", [{"id": 1}, {"id": 2}])
        leader.tool("flush", "plain")
        await leader.wait_for_trim()
        follower = await self.member("b", proxy, lake="")
        self.assertEqual(await leader.stop(), 0)
        await self.wait_for_leadership(follower)
        self.assertEqual([path for _, path in proxy.seen if ".parquet" in path], [])
        self.assertEqual([frame[0] for frame in await follower.log_of("plain")], [1, 2])

    async def test_a_stop_publishes_more_streams_than_the_flush_budget(self):
        node = self.node("bucket", lake="flush_every_s = 2_592_000\nmax_flush_streams = 1")
        node.head = "stop_timeout_s = 60"
        await node.start()
        for name in "abc":
            node.call("create", name)
            node.call("insert", name, [{"id": 1}])
        self.assertEqual(await node.stop(), 0)
        self.assertEqual([any(key.endswith(".parquet") for key in self.keys(f"tables/{name}/{name}/data")) for name in "abc"], [True] * 3)

    async def test_a_deleted_stream_is_restored_from_a_backup_into_the_bucket(self):
        node = await self.member("a")
        node.tool("create", "plain")
        node.call("insert", "plain", [{"id": 1}])
        node.tool("backup", node.home / "backup", "plain")
        node.tool("delete", "plain", "--yes")
        await in_thread(until, lambda: node.run("restore", "--backup", node.home / "backup").returncode == 0)
        self.assertEqual(node.ids("plain"), {1: 1})

    async def test_a_stream_that_was_restored_elsewhere_does_not_stop_the_group(self):
        leader, follower = await self.member("a"), await self.member("b")
        leader.call("create", "moved")
        leader.call("insert", "moved", [{"id": 1}])
        leader.tool("flush", "moved")
        outside = self.node(None, lake="")
        outside.streams = ""
        await outside.start()
        outside.tool("restore", "moved", "--published", f"{self.url}/tables", "--take-over", "--yes")
        self.assertEqual(await leader.stop(), 0)
        await self.wait_for_leadership(follower)
        for number in 1, 2:
            self.assertEqual(await follower.publish("r", row(number)), [{"ok": [number]}])
            self.assertEqual(follower.call("read", "moved").status, 503)
            self.assertEqual(follower.call("insert", "moved", [{"id": 2}]).status, 503)
            await follower.restart()
        files = {key for key in self.keys("tables/moved") if key.endswith(".parquet")}
        follower.tool("delete", "moved", "--yes")
        await follower.restart()
        outside.call("insert", "moved", [{"id": 3}])
        outside.tool("flush", "moved")
        self.assertTrue(files)
        self.assertLess(files, set(self.keys("tables/moved")))
