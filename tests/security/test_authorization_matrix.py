"""Authorization matrix: every API call against principals that each hold one grant.

The required grants are taken from the documentation.
"""

import asyncio
import itertools
import json
import uuid
from typing import NamedTuple
from urllib.parse import urlencode

from harness.ws import TEXT, frame
from security.auth_fixtures import REGISTRY, AuthTestCase, basic, conditions, tool
from support.broker import TIMEOUT_S, A, Conn, http, row

ACTIONS = ["data.read", "data.publish", "stats.read", "control.read", "control.mutate", "control.migrate"]
METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"]
#: Pattern of the streams under test. It does not match `secret`.
OURS = "ours.*"
DECLARATION = {"schema": A, "storage_profile": "local", "initialization": "create_if_absent"}
WIDER = A | {"properties": A["properties"] | {"note": {"type": ["string", "null"]}}}


class Principal(NamedTuple):
    """A principal that is granted each of `actions` on each of `resources`."""

    actions: tuple[str, ...]
    resources: tuple[str, ...]
    shows_a_key: bool = True

    def has(self, action: str, resource: str) -> bool:
        return action in self.actions and (resource in self.resources or "*" in self.resources)

    def __repr__(self):
        return f"{' '.join(self.actions) if self.shows_a_key else 'anonymous'} on {' '.join(self.resources)}"


CALLERS = [
    *(Principal((action,), resources) for action in ACTIONS for resources in [(OURS,), ("/",), ("*",)]),
    *(Principal((action,), ("/", OURS)) for action in ("stats.read", "control.read")),
    Principal(tuple(ACTIONS), ("secret",)),
    Principal(tuple(ACTIONS), ("secret",), shows_a_key=False),
]


class ApiCall(NamedTuple):
    method: str
    path: str
    #: The required action, followed by every resource on which it is required.
    needs: tuple[str, ...]
    #: The status for an authorized principal.
    status: int
    body: dict | None = None
    #: Initial stream state: `created` (batch API), `declared` or `stopped` (control API), or `absent`.
    stream: str = "created"
    head: bool = True

    @property
    def changes(self) -> bool:
        # A cursor is visible only to its owner.
        return self.method not in ("GET", "SUBSCRIBE") and self not in (TICKET, QUERY) and "/cursors/" not in self.path

    def is_for(self, who: Principal) -> bool:
        if self == TICKET:
            return who.shows_a_key
        return all(who.has(self.needs[0], resource) for resource in self.needs[1:])


TICKET = ApiCall("POST", "/v1/tickets", (), 201)
QUERY = ApiCall("POST", "/v1/query", ("data.read", OURS), 200, {"sql": 'SELECT id FROM "{name}"'})
CALLS = [
    ApiCall("SUBSCRIBE", "/{name}", ("data.read", OURS), 101),
    ApiCall("SUBSCRIBE", "/{name}?offset=0", ("data.read", OURS), 101),
    ApiCall("PUBLISH", "/{name}?publish", ("data.publish", OURS), 101),
    ApiCall("GET", "/v1/streams", (), 200),
    ApiCall("POST", "/v1/streams", ("control.mutate", OURS), 201, {"name": "{name}"}, "absent"),
    ApiCall("GET", "/v1/streams/{stream}", ("data.read", OURS), 200),
    ApiCall("PATCH", "/v1/streams/{stream}", ("control.mutate", OURS), 200, {"validator": "true"}),
    ApiCall("GET", "/v1/streams/{stream}/entries", ("data.read", OURS), 200),
    ApiCall("POST", "/v1/streams/{stream}/entries", ("data.publish", OURS), 200, {"entries": [{"id": 2, "price": 2}]}),
    ApiCall("GET", "/v1/streams/{stream}/erasures", ("data.read", OURS), 200),
    ApiCall("POST", "/v1/streams/{stream}/erasures", ("control.mutate", OURS), 200, {"where": {"id": 1}}),
    ApiCall("GET", "/v1/streams/{stream}/retention", ("data.read", OURS), 200),
    ApiCall("PUT", "/v1/streams/{stream}/retention", ("control.mutate", OURS), 200, {"maxAgeS": 86_400}),
    # The stream is not a view. tests/views checks the grant for one that is.
    ApiCall("GET", "/v1/streams/{stream}/forming", ("data.read", OURS), 409),
    ApiCall("GET", "/v1/streams/{stream}/cursors", ("data.read", OURS), 200),
    ApiCall("PUT", "/v1/streams/{stream}/cursors/{name}", ("data.read", OURS), 200, {"offset": 1}),
    ApiCall("DELETE", "/v1/streams/{stream}/cursors/{name}", ("data.read", OURS), 200),
    QUERY,
    QUERY._replace(method="GET", head=False),
    # Must be the last call on a created stream.
    ApiCall("DELETE", "/v1/streams/{stream}", ("control.mutate", OURS), 202),
    ApiCall("GET", "/control/v1", ("control.read", "/"), 200, head=False),
    ApiCall("GET", "/control/v1/streams", ("control.read", "/"), 200, head=False),
    ApiCall("GET", "/control/v1/streams/{name}", ("control.read", OURS), 200, stream="declared", head=False),
    ApiCall("GET", "/control/v1/operations/{id}", ("control.read", "/", OURS), 200, stream="declared", head=False),
    ApiCall("PUT", "/control/v1/streams/{name}", ("control.mutate", OURS), 202, DECLARATION, "absent"),
    ApiCall("PUT", "/control/v1/streams/{name}/desired", ("control.mutate", OURS), 202, {"state": "serving"}, "declared"),
    ApiCall("POST", "/control/v1/streams/{name}/migrations", ("control.migrate", OURS), 202, {"stream_id": "{uuid}", "schema": WIDER, "sort_by": []}, "stopped"),
    ApiCall("GET", "/control/v1/principals", ("control.read", "*"), 200),
    ApiCall("GET", "/control/v1/keys", ("control.read", "*"), 200),
    ApiCall("GET", "/stats", ("stats.read", "/"), 200, head=False),
    ApiCall("GET", "/metrics", ("stats.read", "*"), 200),
    ApiCall("GET", "/console/history", ("stats.read", "*"), 200),
    *(ApiCall("GET", path, (), 200) for path in ("/v1/access", "/openapi.json", "/", "/healthz", "/readyz")),
    TICKET,
]
BY_ID = [call for call in CALLS if "{stream}" in call.path]
OVER_HTTP = {(call.method, call.path) for call in CALLS if call.method in METHODS}


def filled(text: str, stream: dict) -> str:
    for key, value in stream.items():
        text = text.replace(f"{{{key}}}", str(value))
    return text


class AuthorizationMatrix(AuthTestCase):
    settings = REGISTRY
    policy = '[anonymous.grants]\n"data.*" = "secret"\n"stats.read" = "secret"\n"control.*" = "secret"\n'

    def more_args(self) -> list[str]:
        self.numbers = itertools.count()
        self.broker.adapter.settings["log"] = "info"
        if not hasattr(AuthorizationMatrix, "shown"):
            shown = {principal: {} for principal in CALLERS}
            for number, principal in enumerate(principal for principal in CALLERS if principal.shows_a_key):
                grants = [f"--grant={action}={resource}" for action in principal.actions for resource in principal.resources]
                shown[principal] = {"Authorization": "Bearer " + tool("keys", "add", f"key{number}", *grants, "--file", self.keys)}
            AuthorizationMatrix.shown, AuthorizationMatrix.hashes = shown, self.keys.read_text()
        self.keys.write_text(self.hashes)
        return []

    async def done(self, method: str, path: str, body: dict | None = None, revision: int = 0) -> dict:
        """Makes a request as `ops`, waits for any operation that it starts, and returns the response body."""
        fields = basic("ops") | conditions(path, revision)
        answer = await http(self.port, method, path, headers=fields, body=body and json.dumps(body).encode())
        self.assertLess(answer.code, 300, (method, path, answer.text))
        await self.ended(found := json.loads(answer.text))
        return found

    async def ended(self, answer: dict):
        if operation := answer.get("operation_id"):
            async with asyncio.timeout(TIMEOUT_S):
                while (found := await self.done("GET", f"/control/v1/operations/{operation}"))["status"] != "succeeded":
                    self.assertNotEqual(found["status"], "failed", found)
                    await asyncio.sleep(0.005)

    async def stream(self, state: str, by: str = "name") -> dict:
        """Sets up a new stream in `state` and returns the placeholder values for paths and bodies."""
        name, unknown = f"ours.{next(self.numbers)}", uuid.uuid4()
        stream = {"name": name, "stream_id": f"str_{unknown.hex}", "uuid": unknown, "id": unknown, "revision": 0}
        if state == "created":
            stream["stream_id"] = (await self.done("POST", "/v1/streams", {"name": name, "schema": A}))["id"]
            await self.done("POST", f"/v1/streams/{name}/entries", {"entries": [{"id": 1, "price": 1}]})
        elif state != "absent":
            path = f"/control/v1/streams/{name}"
            receipt = await self.done("PUT", path, DECLARATION)
            for desired in ("serving", "stopped") if state == "stopped" else ():
                receipt = await self.done("PUT", f"{path}/desired", {"state": desired}, receipt["revision"])
            stream |= {"id": receipt["operation_id"], "revision": receipt["revision"], "uuid": (await self.done("GET", path))["stream_id"]}
        return stream | {"stream": stream[by]}

    async def state(self, stream: dict) -> list:
        """Returns all state of the stream that a call could change."""
        paths = ["/control/v1/streams/{name}", "/v1/streams/{name}", "/v1/streams/{name}/retention", "/v1/streams/{name}/erasures"]
        found = await asyncio.gather(*(http(self.port, "GET", filled(path, stream), headers=basic("ops")) for path in paths))
        # Compare only a declared stream's revision: its body also has the time it was last observed.
        return [found[0].headers.get("etag"), *(answer.text for answer in found[1:])]

    async def ask(self, call: ApiCall, who: Principal, stream: dict) -> tuple[int, str]:
        path = filled(call.path, stream)
        if call.method in METHODS:
            body = call.body and filled(json.dumps(call.body), stream).encode()
            if body and call.method == "GET":
                path, body = f"{path}?{urlencode(json.loads(body) | {'format': 'json'})}", None
            answer = await http(self.port, call.method, path, headers=self.shown[who] | conditions(path, stream["revision"]), body=body)
            return answer.code, answer.text
        # Send a row along with the upgrade, so that a rejection has something to discard.
        peer = await Conn.open(self.port, path, self.shown[who], early=frame(TEXT, row(2).encode()) if call.changes else b"")
        if peer.refused:
            return peer.refused.code, peer.refused.text
        await asyncio.wait_for(peer.reader.readuntil(b'{"ok":' if call.changes else b'"stream_id"'), TIMEOUT_S)
        peer.abort()
        return 101, ""

    async def assert_denied(self, call: ApiCall, callers: list[Principal], stream: dict, absent: dict):
        async def refused(who: Principal):
            status, text = await self.ask(call, who, stream)
            is_unknown = stream["stream"] == stream["stream_id"] and who.has(call.needs[0], "/")
            self.assertEqual(status, 404 if is_unknown else 403 if who.shows_a_key else 401, text)
            if call.method == "GET" and call.head:
                self.assertEqual((await self.ask(call._replace(method="HEAD"), who, stream))[0], status, "HEAD")
            # An operation's stream is known only after the operation has been looked up.
            if "{" in call.path and not ("{id}" in call.path and who.has("control.read", "/")):
                same = text.replace(stream["stream"], absent["stream"]) if is_unknown else text
                self.assertEqual(await self.ask(call, who, absent), (status, same), "the response reveals whether the stream exists")

        before = await self.state(stream)
        failures = await asyncio.gather(*map(refused, callers), return_exceptions=True)
        self.assertFalse(any(failures), "\n".join(f"{who}: {failure!r}" for who, failure in zip(callers, failures) if failure))
        self.assertEqual(await self.state(stream), before)

    async def assert_allowed(self, call: ApiCall, who: Principal, stream: dict):
        before = call.changes and await self.state(stream)
        status, text = await self.ask(call, who, stream)
        self.assertEqual(status, call.status, (who, text))
        if call.changes:
            await self.ended(json.loads(text or "{}"))
            self.assertNotEqual(await self.state(stream), before, "the call has no visible effect, so the check after a rejection proves nothing")

    async def test_every_call_requires_its_grant_and_has_no_effect_when_denied(self):
        await self.broker.ready()
        self.assertEqual(set(await self.described()) - OVER_HTTP, set(), "add these operations and their required grants to CALLS")
        for by, calls in ("name", CALLS), ("stream_id", BY_ID):
            streams = {state: await self.stream(state, by) for state in {"absent", *(call.stream for call in calls)}}
            # Creating streams is slow, so each principal that may modify one reuses it for all calls.
            own = {principal: await self.stream("created", by) for principal in CALLERS if any(call.changes and call.is_for(principal) for call in BY_ID)}
            for call in calls:
                with self.subTest(f"{call.method} {call.path} by {by}"):
                    await self.assert_denied(call, [principal for principal in CALLERS if not call.is_for(principal)], streams[call.stream], streams["absent"])
                    for principal in filter(call.is_for, CALLERS):
                        if call.changes:
                            await self.assert_allowed(call, principal, own[principal] if call.stream == "created" else await self.stream(call.stream, by))
                        else:
                            await self.assert_allowed(call, principal, streams[call.stream])

    async def test_other_methods_get_405_and_listings_show_only_permitted_streams(self):
        stream = await self.stream("declared")
        await self.done("PUT", f"/control/v1/streams/{stream['name']}/desired", {"state": "serving"}, stream["revision"])
        await self.done("PUT", "/control/v1/streams/theirs", DECLARATION)
        heads = {("HEAD", call.path) for call in CALLS if call.method == "GET" and call.head}
        for method, path in set(itertools.product(METHODS, {path for _, path in OVER_HTTP})) - OVER_HTTP - heads:
            self.assertEqual((await http(self.port, method, filled(path, stream), headers=basic("ops"))).code, 405, (method, path))
        served, declared = {"r", "secret", stream["name"]}, {"theirs", stream["name"]}
        for path, action, names in [("/v1/streams", "data.read", served), ("/stats", "stats.read", served), ("/control/v1/streams", "control.read", declared)]:
            [call] = [call for call in CALLS if (call.method, call.path) == ("GET", path)]
            for principal in filter(call.is_for, CALLERS):
                listed = {each["name"] for each in json.loads((await self.ask(call, principal, stream))[1])["streams"]}
                self.assertEqual(listed, {name for name in names if principal.has(action, OURS if name == stream["name"] else name)}, (path, principal))
