"""Several replication groups that share the streams of one broker."""

import asyncio
import json

import streamcast

from replication.nodes import STREAM, Node
from replication.test_followers import NEVER_S, FollowerCase
from replication.test_forwarding import policy_section, ticket
from security.auth_fixtures import PASSWORD, basic, tool
from support.broker import TIMEOUT_S, A, Closed, Refused, row
from support.control_api import ControlFailed, control


class GroupsTests(FollowerCase):
    def configure(self, eu_nodes: int = 1, head: str = "") -> list[Node]:
        """Returns the nodes of a group for `eu.*`, and then the node of a group for all other streams."""
        *eu, rest = nodes = [self.node("bucket") for _ in range(eu_nodes + 1)]
        sections = ""
        for pattern, url, members in ("eu.*", f"{self.url}/eu", eu), ("*", f"{self.url}/rest", [rest]):
            addresses = [f"http://127.0.0.1:{node.port}" for node in members]
            sections += f"[[replication.group]]\nstreams = ['{pattern}']\nurl = '{url}'\nnodes = {addresses}\n"
            for node in members:
                node.url = url
        for number, node in enumerate(nodes):
            node.takeover_s, node.head = NEVER_S, head
            node.replication = f"node = 'n{number}'\n{sections}"
            node.streams = STREAM + "\n" + STREAM.replace("name = 'r'", "name = 'eu.r'")
        return nodes

    async def start(self, *nodes: Node) -> None:
        for node in nodes:
            await node.start()

    async def test_any_node_serves_any_stream(self):
        eu, rest = self.configure()
        await self.start(eu, rest)
        for name, owner, other in ("eu.r", eu, rest), ("r", rest, eu):
            async with asyncio.timeout(TIMEOUT_S), streamcast.connect(other.uri(name)) as live:
                async with streamcast.publish(other.uri(name)) as publisher:
                    self.assertEqual(await publisher.send(json.loads(row(1))), 1)
                self.assertEqual(other.call("insert", name, [json.loads(row(2))]).status, 200)
                self.assertEqual([(await live.recv())[2]["id"] for _ in range(2)], [1, 2])
            self.assertEqual([owner.ids(name), other.ids(name)], [{1: 1, 2: 2}] * 2)
            self.assertEqual([stream["name"] for stream in owner.call("get", "/v1/streams").json["streams"]], [name])
        with self.assertRaises(Closed) as refused:
            await rest.attach("eu.missing")
        self.assertEqual(refused.exception.code, 4404)

    async def test_the_next_node_of_a_group_is_tried(self):
        first, second, rest = self.configure(eu_nodes=2)
        await self.start(second, first, rest)
        self.assertEqual(await rest.publish("eu.r", row(1)), [{"ok": [1]}])
        self.assertGreater((await first.metrics())["streamcast_forward_total"], 0)
        first.kill()
        self.assertEqual(await rest.publish("eu.r", row(2)), [{"ok": [2]}])
        self.assertEqual(rest.ids("eu.r"), {1: 1, 2: 2})
        second.kill()
        self.assertEqual(rest.call("read", "eu.r").code, (503, "unavailable"))
        with self.assertRaises(Closed) as refused:
            await rest.attach("eu.r")
        self.assertEqual(refused.exception.code, 1013)
        self.assertEqual(await rest.publish("r", row(1)), [{"ok": [1]}])

    async def test_a_foreign_stream_cannot_be_created(self):
        eu, rest = self.configure(head="[registry]")
        await self.start(rest)
        answer = rest.call("create", "eu.new")
        self.assertEqual(answer.code, (400, "invalid_name"))
        self.assertIn(f"belongs to the replication group {eu.url}", answer.json["error"]["message"])
        for command in ["create", "eu.new"], ["restore", "eu.new", "--published", f"{eu.url}/tables"]:
            self.assertIn("[foreign_stream]", rest.run(*command).stderr)
        schema = rest.home / "a.json"
        schema.write_text(json.dumps(A))
        with self.assertRaisesRegex(ControlFailed, "409 .*foreign_stream"):
            control(rest.port, "create", "eu.new", "--schema", schema)
        rest.tool("create", "new")
        eu.url += "-unlisted"
        await self.assert_refused(eu, "own group is not listed")

    async def test_credentials_and_tickets_work_across_groups(self):
        eu, rest = nodes = self.configure()
        password_hash = tool("keys", "password", input=PASSWORD)
        for node in nodes:
            node.head = policy_section(node, password_hash)
        await self.start(eu, rest)
        # Have each node cache the passwords, because a forwarded upgrade does not wait long for a check.
        for node in nodes:
            for user in "ann", "ops":
                ticket(node, user)
        for name, other in ("eu.r", rest), ("r", eu):
            await other.attach(name, f"?ticket={ticket(other, 'ann')}")
            await other.attach(name, "?publish", headers=basic("ops"))
            for headers in None, basic("ann"):
                with self.assertRaises(Refused):
                    await other.attach(name, "?publish", headers=headers)

    async def test_a_stream_moves_to_a_new_group_through_a_backup(self):
        eu, rest = self.configure()
        with_groups, rest.replication = rest.replication, "node = 'n1'"
        await rest.start()
        await rest.publish("eu.r", row(1))
        self.assertEqual(await rest.stop(), 0)
        rest.replication, eu.streams = with_groups, ""
        await self.start(rest, eu)
        self.assertIn("clients cannot reach this group's copy", rest.output())
        fencing = eu.run("restore", "eu.r", "--published", f"{rest.url}/tables", "--take-over", "--yes")
        self.assertIn("[foreign_tables]", fencing.stderr)
        rest.tool("backup", rest.home / "backup", "eu.r")
        eu.tool("restore", "--backup", rest.home / "backup", "--publish-to", f"{eu.url}/tables", "--yes")
        rest.tool("delete", "eu.r", "--yes")
        await rest.publish("eu.r", row(2))
        for node in eu, rest:
            self.assertEqual(await node.stop(), 0)
            node.lose_machine()
            await node.start()
        self.assertEqual(list(rest.ids("eu.r").values()), [1, 2])
