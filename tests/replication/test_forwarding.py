"""Requests that a follower forwards to its leader."""

import asyncio
import contextlib
import json
import re

import streamcast

from relay.relay_case import until_closed
from replication.nodes import Load, Node
from replication.test_followers import NEVER_S, FollowerCase
from security.auth_fixtures import PASSWORD, answers, basic, codes, request, tool, upgrade
from security.operator_fixtures import STRANGER, call, needs_root, status_as
from support.batch_api_client import in_thread
from support.broker import TIMEOUT_S, Closed, Refused, eventually, row, with_timeout

ENTRIES = "/v1/streams/r/entries"


def policy_section(node: Node, password_hash: str) -> str:
    """Writes a policy in which `ann` may read and `ops` may do everything, and returns its configuration section."""
    path = node.home / "policy.toml"
    path.write_text(
        '[limits]\nfailures = 3\nfailure_s = 3600\n[anonymous.grants]\n"stats.read" = "*"\n'
        f'[[principal]]\nname = "ann"\npassword = "{password_hash}"\n[principal.grants]\n"data.read" = "*"\n'
        f'[[principal]]\nname = "ops"\npassword = "{password_hash}"\ngrants = "*"\n'
    )
    return f"[auth]\npolicy = '{path}'"


def ticket(node: Node, user: str) -> str:
    return node.call("call", "POST", "/v1/tickets", None, basic(user)).json["ticket"]


class ForwardingTests(FollowerCase):
    async def pair(self, has_policy: bool = False, quotas: str = "") -> tuple[Node, Node]:
        """Starts a leader and a follower."""
        password_hash = has_policy and tool("keys", "password", input=PASSWORD)
        nodes = self.node("bucket"), self.node("bucket")
        for name, node in zip("ab", nodes):
            node.replication += f"\nnode = '{name}'"
            node.takeover_s, node.head = NEVER_S, f"{policy_section(node, password_hash)}\n[quotas]\n{quotas}" if has_policy else ""
            await node.start()
        await self.wait_for_replica(nodes[1], 1)
        return nodes

    async def test_publishers_http_and_event_streams_go_through_a_follower(self):
        leader, follower = await self.pair()
        async with asyncio.timeout(TIMEOUT_S), streamcast.publish(follower.uri("r")) as publisher:
            self.assertEqual(await publisher.send(json.loads(row(1))), 1)
        events, writer = await asyncio.open_connection("127.0.0.1", follower.port)
        self.addCleanup(writer.close)
        writer.write(f"GET {ENTRIES}?after=head HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n".encode())
        self.assertIn(b"200 OK", await with_timeout(events.readuntil(b"\r\n\r\n")))
        self.assertEqual(follower.call("insert", "r", [json.loads(row(2, "through the follower"))]).status, 200)
        await with_timeout(events.readuntil(b"through the follower"))
        self.assertEqual(leader.ids(), {1: 1, 2: 2})

        entries = [{"text": f"{number:02000}"} for number in range(500)]
        self.assertEqual(follower.call("create", "large").status, 201)
        self.assertEqual(follower.call("insert", "large", entries).status, 200)
        self.assertEqual([found["entry"] for found in follower.call("everything", "large")], entries)
        self.assertEqual(follower.call("read", "missing").code, (404, "stream_not_found"))
        with self.assertRaises(Closed) as refused:
            await follower.attach("missing")
        self.assertEqual(refused.exception.code, 4404)

    async def test_a_captured_signature_does_not_authorize_another_body(self):
        leader, follower, captured = self.node("bucket"), self.node("bucket"), bytearray()

        async def relay(reader, writer, copy: bytearray) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError):
                while data := await reader.read(65536):
                    copy += data
                    writer.write(data)

        async def tap(reader, writer) -> None:
            upstream = await asyncio.open_connection("127.0.0.1", leader.port)
            await asyncio.gather(relay(reader, upstream[1], captured), relay(upstream[0], writer, bytearray()))

        server = await asyncio.start_server(tap, "127.0.0.1", 0)
        self.addCleanup(server.close)
        leader.replication += f"\nadvertise = 'http://127.0.0.1:{server.sockets[0].getsockname()[1]}'"
        for node in leader, follower:
            node.takeover_s, node.head = NEVER_S, policy_section(node, tool("keys", "password", input=PASSWORD))
            await node.start()
        leader.tool("create", "kept")
        await in_thread(follower.tool, "flush", "r")
        signature = re.findall(rb"(?i)POST /v1/admin/flush .*?streamcast-forwarded: (\S+)", captured, re.DOTALL)[0].decode()
        replayed = leader.call("call", "POST", "/v1/admin/flush", {"stream": "kept"}, {"Streamcast-Forwarded": signature})
        self.assertEqual((replayed.status, b"does not match" in replayed.body), (403, True))

    async def test_only_a_local_client_may_manage_streams_without_a_policy(self):
        _, follower = await self.pair()
        for headers in {"Host": "example.com"}, {"X-Forwarded-For": "127.0.0.1"}, {"Via": "1.1 proxy", "Connection": "via"}:
            forged = headers | {"Streamcast-Forwarded": "e30.AAAA"}
            self.assertEqual(follower.call("call", "POST", "/v1/streams", {"name": "new"}, forged).status, 403, headers)
        self.assertEqual(follower.call("create", "new").status, 201)

    @needs_root
    async def test_a_follower_does_not_lend_its_user_to_a_client(self):
        _, follower = await self.pair()
        create = call("POST", "/v1/streams", {"name": "new"})
        self.assertEqual([status_as(follower.port, create, STRANGER), status_as(follower.port, create)], [403, 201])

    async def test_revocation_closes_forwarded_and_local_connections_of_a_follower(self):
        nodes = await self.pair(has_policy=True)
        peers = [(await nodes[1].attach("r", query, headers=basic("ops")))[0] for query in ("", "?publish")]
        for node in nodes:
            path = node.home / "policy.toml"
            path.write_text(path.read_text().replace('"ops"', '"other"'))
        self.assertEqual([(await until_closed(peer))[1].code for peer in peers], [4401, 4401])

    async def test_the_leader_checks_credentials_and_limits_failures_by_the_original_address(self):
        _, follower = await self.pair(has_policy=True)
        insert = {"entries": [json.loads(row(1))]}
        for headers, status, upgraded in ({}, 401, 401), (basic("ann"), 403, 403), (basic("ops"), 200, 101):
            self.assertEqual(follower.call("call", "POST", ENTRIES, insert, headers).status, status)
            self.assertEqual(codes(await answers(follower.port, upgrade("/r?publish", headers))), [upgraded])
        found, source = [], {"local_addr": ("127.0.0.2", 0)}
        while 429 not in found and len(found) < 40:
            guess = basic("ops", f"guess {len(found)}")
            found += codes(await answers(follower.port, upgrade("/r?publish", guess), **source))
            found += codes(await answers(follower.port, request("GET", ENTRIES, guess), **source))
        # A WebSocket from a blocked address ends in 1013, as does a slow password check, which is 503 over HTTP.
        self.assertEqual(set(found) - {503, 1013}, {401, 429})
        await follower.attach("r", "?publish", headers=basic("ops"))

    async def test_commands_and_tickets_work_on_a_follower(self):
        leader, follower = await self.pair(has_policy=True)
        follower.tool("create", "made")
        self.assertEqual(leader.call("get", "/v1/streams/made", basic("ops")).status, 200)
        await eventually(lambda: "@127.0.0.1" in leader.output(), "the audit log does not name the follower")
        self.assertEqual(follower.call("call", "POST", "/v1/admin/delete", {"stream": "made"}).status, 401)
        self.assertEqual(json.loads(follower.tool("cluster", "status", "--json"))["role"], "follower")

        subscribing = f"?ticket={ticket(leader, 'ann')}"
        await follower.attach("r", subscribing)
        self.assertEqual((await follower.metrics())["streamcast_forward_connections"], 0)
        for query in subscribing, f"?publish&ticket={ticket(follower, 'ann')}":
            with self.assertRaises(Refused):
                await follower.attach("r", query)
        await follower.attach("r", f"?publish&ticket={ticket(follower, 'ops')}")

    async def test_ticket_reopens_its_event_stream_after_each_handover(self):
        first, second = await self.pair(has_policy=True)
        sent = request("GET", f"{ENTRIES}?ticket={ticket(first, 'ann')}", {"Accept": "text/event-stream"})

        async def reopen(node: Node) -> None:
            async with asyncio.timeout(TIMEOUT_S):
                while b": follows" not in (found := await answers(node.port, sent, until=b"\n\n", quiet=0)):
                    self.assertEqual(codes(found), [200])
                    self.assertIn(b"\nretry: ", found)
                    await asyncio.sleep(0.05)

        await reopen(second)
        # Another request cannot use the ticket on the follower, which now holds it for this stream.
        self.assertEqual(codes(await answers(second.port, upgrade("/r?" + sent.split()[1].decode().split("?")[1]))), [401])
        await in_thread(first.tool, "cluster", "handover", "--to", "b")
        await reopen(second)
        await first.restart()
        await in_thread(second.tool, "cluster", "handover", "--to", "a")
        await reopen(second)
        await reopen(first)

    async def test_quotas_apply_through_a_follower_and_after_a_handover(self):
        leader, follower = await self.pair(has_policy=True, quotas="streams = 1\nconnections = 1")

        def create(name: str) -> int:
            return follower.call("call", "POST", "/v1/streams", {"name": name}, basic("ops")).status

        self.assertEqual([create("first"), create("second")], [201, 429])
        await follower.attach("r", "?publish", headers=basic("ops"))
        self.assertEqual(codes(await answers(follower.port, upgrade("/r?publish", basic("ops")))), [1013])
        await in_thread(leader.tool, "cluster", "handover", "--to", "b")
        self.assertEqual(await eventually(lambda: (status := create("second")) != 503 and status, "the new leader is not ready"), 429)

    async def test_a_tunnel_closes_with_1013_when_either_node_goes(self):
        leader, follower = await self.pair()
        load = Load()
        await load.connect(follower)
        await load.publish()
        self.assertEqual(await follower.stop(), 0)
        self.assertEqual((await load.until_closed()).code, 1013)
        await follower.start()
        await load.connect(follower)
        await load.publish()
        leader.kill()
        self.assertEqual((await load.until_closed()).code, 1013)
        with self.assertRaises(Closed) as refused:
            await load.connect(follower)
        self.assertEqual(refused.exception.code, 1013)
        answer = follower.call("read", "r")
        self.assertEqual((answer.code, answer.headers["Retry-After"]), ((503, "unavailable"), "1"))
