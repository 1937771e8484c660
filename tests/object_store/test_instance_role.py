"""The credentials and the region of an instance role, from a metadata service on loopback."""

import asyncio
import http.server
import json
import re
import threading
import time

from support import s3
from support.lake_broker import EAGER, LakeBroker, until
from support.lake_case import AsyncCase, SharedBucketMixin


class MetadataHandler(http.server.BaseHTTPRequestHandler):
    """IMDSv2. The session token of the credentials is the service's current `generation`."""

    def do_PUT(self):
        self.answer(200, "imds-token")

    def do_GET(self):
        service = self.server
        if self.headers.get("x-aws-ec2-metadata-token") != "imds-token":
            self.answer(401, "")
        elif self.path.endswith("/placement/region"):
            self.answer(200, "eu-north-1")
        elif self.path.endswith("/security-credentials/"):
            self.answer(200, "role")
        else:
            service.fetches += 1
            service.is_up.wait()
            expiration = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + service.lifetime_s))
            self.answer(200, json.dumps({"AccessKeyId": "role", "SecretAccessKey": "dummy", "Token": service.generation, "Expiration": expiration}))

    def answer(self, status: int, body: str) -> None:
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


class RoleProxy(s3.FaultProxy):
    """Records the region and the session token of each request, and signs it again with the test server's keys."""

    def __init__(self, upstream: str):
        super().__init__(upstream)
        self.regions, self.tokens, self.expired = set(), set(), set()

    def forward(self, request) -> None:
        from botocore.auth import S3SigV4Auth
        from botocore.awsrequest import AWSRequest
        from botocore.credentials import Credentials

        self.regions.add(re.search(r"Credential=\w+/\d+/([^/]+)/", request.headers["authorization"])[1])
        self.tokens.add(token := request.headers["x-amz-security-token"])
        if token in self.expired:
            request.rfile.read(int(request.headers.get("content-length", 0)))
            body = b"<Error><Code>ExpiredToken</Code></Error>"
            return self._answer(request, 400, [("content-length", str(len(body)))], b"" if request.command == "HEAD" else body)
        kept = {name: request.headers[name] for name in ("content-md5", "x-amz-checksum-sha256") if name in request.headers}
        signed = AWSRequest(request.command, self.endpoint + request.path, kept)
        signer = S3SigV4Auth(Credentials(s3.ACCESS_KEY, s3.SECRET_KEY), "s3", "us-east-1")
        signer.payload = lambda _: request.headers["x-amz-content-sha256"]
        signer.add_auth(signed)
        for name in "x-amz-security-token", *signed.headers:
            del request.headers[name]
        for name, value in signed.headers.items():
            request.headers[name] = value
        super().forward(request)


class InstanceRoleTests(SharedBucketMixin, AsyncCase):
    def setUp(self):
        self.proxy = self.enterContext(RoleProxy(self.store.endpoint))
        self.service = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), MetadataHandler))
        self.service.generation, self.service.lifetime_s, self.service.fetches = "first", 3600, 0
        self.service.is_up = threading.Event()
        self.service.is_up.set()
        threading.Thread(target=self.service.serve_forever, daemon=True).start()
        self.addCleanup(self.service.shutdown)
        self.addCleanup(self.service.is_up.set)

    def broker(self, **variables: str) -> LakeBroker:
        broker = LakeBroker(EAGER, stream=f'published = "s3://tables/{self.bucket_prefix}"')
        broker.env = {name: value for name, value in broker.env.items() if not name.startswith("AWS_")} | variables | {
            "HOME": str(broker.home), "AWS_ENDPOINT_URL": self.proxy.endpoint,
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": f"http://127.0.0.1:{self.service.server_port}"}
        return self.enterContext(broker)

    async def publish_until(self, broker: LakeBroker, condition) -> None:
        """Publishes rows to the table, one commit each, until `condition` holds."""
        for _ in range(100):
            end = int(broker.metrics()["streamcast_stream_published_end_offset"])
            await broker.publish(0, 1)
            await asyncio.to_thread(until, lambda end=end: broker.metrics()["streamcast_stream_published_end_offset"] > max(end, 1), "no commit")
            if condition():
                return
        self.fail("the condition never held")

    async def test_region_is_that_of_the_instance(self):
        await self.publish_until(self.broker(), lambda: True)
        self.assertEqual(self.proxy.regions, {"eu-north-1"})

    async def test_configured_region_comes_first(self):
        await self.publish_until(self.broker(AWS_REGION="ap-south-1"), lambda: True)
        self.assertEqual(self.proxy.regions, {"ap-south-1"})

    async def test_commits_continue_while_a_refresh_hangs(self):
        # Credentials are refreshed in their last five minutes.
        self.service.lifetime_s = 290
        broker = self.broker()
        await self.publish_until(broker, lambda: True)
        self.service.is_up.clear()
        fetches = self.service.fetches
        await self.publish_until(broker, lambda: self.service.fetches > fetches)
        await self.publish_until(broker, lambda: True)
        self.service.generation = "second"
        self.service.is_up.set()
        await self.publish_until(broker, lambda: "second" in self.proxy.tokens)

    async def test_token_that_expires_early_is_replaced(self):
        broker = self.broker()
        await self.publish_until(broker, lambda: True)
        self.service.generation = "second"
        self.proxy.expired.add("first")
        await self.publish_until(broker, lambda: "second" in self.proxy.tokens)
