"""An S3 server for tests (SeaweedFS from conda-forge) and a fault-injecting proxy for it.

    with s3.Server() as server, s3.FaultProxy(server.endpoint) as proxy:
        os.environ | server.environment(proxy.endpoint)
        proxy.fail("lose", method="PUT", path=r"metadata\\.json$", times=1)

Run as a program, it prints one JSON line with the endpoint, keys and bucket. It then reads one call of `fail` or `heal`
per line, and stops at the end of its input:

    python tests/support/s3.py --bucket b
    {"endpoint": …, "direct": …, "access_key": …, "secret_key": …, "bucket": "b"}
    {"call": "fail", "kind": "throttle", "times": 3}

Fault kinds, by their effect on a matching request (note that deletions are POST requests):

    refuse      closes the connection before reading the body
    throttle    answers 503 SlowDown
    error       answers 500
    deny        answers 403
    mismatch    answers 412
    unknown     answers 501
    lose        forwards the request, then closes the connection without a response
    stall       delays the response by `seconds`
    hold        forwards the request only after `heal`, even if the client has disconnected; the client's repetitions
                of it are held too, unless `holds_repeats` is false
    postpone    answers 500 at once, and forwards the request after `heal`
    flip        flips a bit in the middle of the request body
    unrouted    answers with a gateway's plain-text 404
    page        answers with a gateway's HTML page and status 200
    boast       answers 403 with a Content-Length of 1 PiB, and disconnects after 9 MiB
    circle      answers with a listing page whose continuation token never changes
    dead_end    answers with a truncated listing page that has no continuation token
    heedless    reports a conditional PUT as successful without forwarding it
    gone        forwards a deletion, then reports NoSuchKey for every key, as Garage does for missing keys
"""

import atexit
import functools
import http.client
import http.server
import json
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from urllib.parse import urlsplit

if __name__ == "__main__":
    sys.path[:1] = [str(Path(__file__).resolve().parents[1] / name) for name in (".", "conformance")]

from harness.server import free_port  # noqa: E402
from support.conda import programs  # noqa: E402

ACCESS_KEY = "testkey"
SECRET_KEY = "testsecret"
START_SECONDS = 60
#: After its first object, a new server blocks writes for up to 19 s (seaweedfs/seaweedfs, pull request 9092), which is
#: close to the broker's startup timeout for a bucket. Writes sent after this delay are not blocked.
WARM_UP_SECONDS = 15
VERSION = "4.18"
PORT_COUNT = 9
#: Command prefix that cuts the idle server's CPU use to a tenth. It polls a hundred times a second, so it gets a timer
#: slack of 50 ms and one thread.
LOW_CPU_PREFIX = ["sh", "-c", 'echo 50000000 >/proc/self/timerslack_ns; GOMAXPROCS=1 exec "$@"', "sh"]


class Server:
    """An S3 server with its data in a temporary directory. `stop` and `start` simulate an outage without data loss.

    It listens on `address`, and its command starts with `prefix`.
    """

    def __init__(self, *buckets: str, address: str = "127.0.0.1", prefix=(), ports: list[int] | None = None) -> None:
        self.directory, self.address, self.prefix = None, address, prefix
        self.buckets = buckets or ("bucket",)
        self.process = self.log = None
        self._client = None
        self.ports = ports or [free_port() for _ in range(PORT_COUNT)]
        self.endpoint = f"http://{address}:{self.ports[0]}"

    def _prepare(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="s3-"))
        identity = {"name": "test", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}],
                    "actions": ["Admin", "Read", "List", "Tagging", "Write"]}
        (self.directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        (self.directory / "data").mkdir()

    def start(self) -> "Server":
        if is_new := self.directory is None:
            self._prepare()
        s3, s3_grpc, master, master_grpc, volume, volume_grpc, filer, filer_grpc, iceberg = self.ports
        sockets = f"-filer.localSocket={self.directory}/f.sock", f"-s3.localSocket={self.directory}/s.sock"
        options = [
            f"-dir={self.directory}/data", f"-ip={self.address}", f"-ip.bind={self.address}", "-master.telemetry=false",
            f"-master.port={master}", f"-master.port.grpc={master_grpc}", "-master.volumeSizeLimitMB=256",
            # Disable volume compaction, which would otherwise start after 15 minutes.
            "-master.garbageThreshold=2",
            f"-volume.port={volume}", f"-volume.port.grpc={volume_grpc}", "-volume.max=100",
            "-volume.preStopSeconds=0", "-volume.minFreeSpace=1", f"-filer.port={filer}",
            f"-filer.port.grpc={filer_grpc}", "-s3", f"-s3.port={s3}", f"-s3.port.grpc={s3_grpc}",
            f"-s3.port.iceberg={iceberg}", f"-s3.config={self.directory}/s3.json", *sockets]
        self.log = open(self.directory / "log", "ab")
        weed = programs("seaweedfs", VERSION) / "weed"
        self.process = subprocess.Popen([*self.prefix, *LOW_CPU_PREFIX, weed, f"-logdir={self.directory}", "server", *options],
                                        stdout=self.log, stderr=self.log, cwd=self.directory)
        deadline = time.monotonic() + START_SECONDS
        for bucket in self.buckets:
            while not self._bucket_is_ready(bucket):
                if self.process.poll() is not None or time.monotonic() > deadline:
                    tail = (self.directory / "log").read_text(errors="replace")[-2000:]
                    self.stop()
                    raise RuntimeError(f"the S3 server did not start:\n{tail}")
                time.sleep(0.1)
        if is_new:
            time.sleep(WARM_UP_SECONDS)
        return self

    def _bucket_is_ready(self, bucket: str) -> bool:
        import botocore.exceptions

        try:
            client = self.client()
            try:
                client.create_bucket(Bucket=bucket)
            except client.exceptions.BucketAlreadyOwnedByYou:
                pass
            except client.exceptions.BucketAlreadyExists:
                pass
            # The server is ready only once it can store an object.
            client.put_object(Bucket=bucket, Key="ready", Body=b"x")
            client.delete_object(Bucket=bucket, Key="ready")
            return True
        except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError, OSError):
            return False

    def stop(self) -> None:
        if self.process and self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            try:
                self.process.wait(timeout=10)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        self.process = None

    def client(self):
        """Returns a cached boto3 client. Creating one takes as long as dozens of requests."""
        self._client = self._client or self.new_client()
        return self._client

    def new_client(self):
        """Returns a new boto3 client that does not retry."""
        import boto3
        from botocore.config import Config

        config = Config(retries={"total_max_attempts": 1}, connect_timeout=2, read_timeout=20,
                        s3={"addressing_style": "path"})
        client = boto3.client("s3", endpoint_url=self.endpoint, aws_access_key_id=ACCESS_KEY,
                              aws_secret_access_key=SECRET_KEY, region_name="us-east-1", config=config)
        # Disable keep-alive: the server could close an idle connection just as the next request is sent.
        client.meta.events.register("before-send", lambda request, **_: request.headers.update(Connection="close"))
        return client

    def environment(self, endpoint: str | None = None) -> dict:
        """AWS environment variables for reaching this server, directly or through the proxy at `endpoint`."""
        return {"AWS_ENDPOINT_URL": endpoint or self.endpoint, "AWS_ACCESS_KEY_ID": ACCESS_KEY,
                "AWS_SECRET_ACCESS_KEY": SECRET_KEY, "AWS_REGION": "us-east-1"}

    def pyiceberg(self) -> dict:
        """Properties for PyIceberg."""
        return {"s3.endpoint": self.endpoint, "s3.access-key-id": ACCESS_KEY, "s3.secret-access-key": SECRET_KEY,
                "s3.region": "us-east-1", "s3.force-virtual-addressing": "false"}

    def keys(self, bucket: str, prefix: str = "") -> list[str]:
        pages = self.client().get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=prefix)
        return [entry["Key"] for page in pages for entry in page.get("Contents", [])]

    def __enter__(self) -> "Server":
        try:
            return self.start()
        except BaseException:
            self.__exit__()
            raise

    def __exit__(self, *_) -> None:
        # A graceful stop takes ten seconds, and the data is no longer needed.
        if self.process:
            self.process.kill()
        self.stop()
        # SeaweedFS always creates these sockets in /tmp.
        for port in self.ports:
            for left in Path("/tmp").glob(f"seaweedfs-*-grpc-{port}.sock"):
                left.unlink(missing_ok=True)
        if self.directory:
            if self.log:
                self.log.close()
            shutil.rmtree(self.directory, ignore_errors=True)


@functools.cache
def shared() -> Server:
    """One server for all tests of this process. Each test must use a unique prefix in the bucket `tables`."""
    server = Server("tables")
    atexit.register(server.__exit__)
    return server.start()


#: Faults that return an S3 error. Clients retry on status 500 and above.
S3_ERRORS = {"throttle": (503, "SlowDown"), "error": (500, "InternalError"), "deny": (403, "AccessDenied"),
            "mismatch": (412, "PreconditionFailed"), "unknown": (501, "NotImplemented")}
#: Responses of a gateway that has no object store behind it.
RAW_RESPONSES = {"unrouted": (404, b"404 page not found\n"), "page": (200, b"<html><body><h1>Back soon</h1></body></html>")}
#: Template for listing pages that never reach the end of the listing.
TRUNCATED = b"<ListBucketResult><IsTruncated>true</IsTruncated>%s</ListBucketResult>"
RAW_RESPONSES["circle"] = 200, TRUNCATED % b"<NextContinuationToken>x</NextContinuationToken>"
RAW_RESPONSES["dead_end"] = 200, TRUNCATED % b"<NextMarker>x</NextMarker>"


class FaultProxy:
    """An HTTP proxy for `upstream` that injects faults. It serves TLS if given a certificate and key."""

    def __init__(self, upstream: str, tls: tuple[Path, Path] | None = None, address: str = "127.0.0.1") -> None:
        self.upstream = urlsplit(upstream)
        self.faults: list[dict] = []
        self.seen: list[tuple[str, str]] = []
        self.struck: list[tuple[str, str, str]] = []
        self.lock = threading.Lock()
        #: Upstream status codes of the requests that were held or postponed.
        self.late: list[int] = []
        proxy = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            # With Nagle's algorithm, the body would wait 40 ms for the delayed ACK of the headers.
            disable_nagle_algorithm = True

            def handle_request(self) -> None:
                proxy.forward(self)

            do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = handle_request

            def log_message(self, *_) -> None:
                pass

        class Listener(http.server.ThreadingHTTPServer):
            daemon_threads = True
            request_queue_size = 256

            def handle_error(self, *_) -> None:
                pass  # clients disconnect as part of the tests

        self.server = Listener((address, 0), Handler)
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*tls)
            self.server.socket = context.wrap_socket(self.server.socket, server_side=True, do_handshake_on_connect=False)
        self.endpoint = f"{'https' if tls else 'http'}://{address}:{self.server.server_address[1]}"

    def fail(self, kind: str, method: str = "", path: str = "", times: int | None = None, seconds: float = 0, header: str = "host",
             holds_repeats: bool = True) -> None:
        """Injects the fault into the next `times` requests (default: all) that match the method, path regex and header name."""
        with self.lock:
            self.faults.append({"kind": kind, "method": method, "path": re.compile(path), "times": times,
                                "seconds": seconds, "header": header, "healed": threading.Event(),
                                "holds_repeats": holds_repeats and kind == "hold", "signatures": set()})

    def heal(self) -> None:
        with self.lock:
            for fault in self.faults:
                fault["healed"].set()
            self.faults.clear()

    def _fault(self, method: str, path: str, headers) -> dict | None:
        with self.lock:
            self.seen.append((method, path))
            for fault in self.faults:
                if fault["holds_repeats"] and headers.get("authorization") in fault["signatures"]:
                    return fault
                if fault["times"] != 0 and fault["method"] in ("", method) and fault["path"].search(path) and fault["header"] in headers:
                    if fault["times"] is not None:
                        fault["times"] -= 1
                    fault["signatures"].add(headers.get("authorization"))
                    self.struck.append((fault["kind"], method, path))
                    return fault
        return None

    def forward(self, request: http.server.BaseHTTPRequestHandler) -> None:
        fault = self._fault(request.command, request.path, request.headers)
        kind = fault["kind"] if fault else None
        # AWS rejects an unsigned Content-MD5 header; SeaweedFS does not.
        if "content-md5" in request.headers and "content-md5" not in request.headers.get("authorization", ""):
            kind = "deny"
        if kind == "refuse":
            request.close_connection = True
            request.connection.close()
            return
        body = request.rfile.read(int(request.headers.get("content-length", 0)))
        if kind == "boast":
            request.close_connection = True
            self._answer(request, 403, [("content-length", str(1 << 50))], bytes(9 << 20))
            return
        if kind == "flip":
            body = bytearray(body)
            body[len(body) // 2] ^= 1
        if kind == "postpone":
            self._answer(request, 500, [("content-length", "0"), ("connection", "close")], b"")
        if kind in ("hold", "postpone"):
            fault["healed"].wait()
        if kind in S3_ERRORS:
            status, code = S3_ERRORS[kind]
            answer = f"<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>told to</Message></Error>".encode()
            headers = [("content-type", "application/xml")]
        elif kind in RAW_RESPONSES:
            (status, answer), headers = RAW_RESPONSES[kind], []
        elif kind == "heedless":
            status, answer, headers = 200, b"", [("etag", '"1"')]
        else:
            upstream = http.client.HTTPConnection(self.upstream.hostname, self.upstream.port, timeout=60)
            try:
                upstream.putrequest(request.command, request.path, skip_host=True, skip_accept_encoding=True)
                for name, value in request.headers.items():
                    if name.lower() not in ("connection", "expect"):
                        upstream.putheader(name, value)
                upstream.endheaders(body)
                response = upstream.getresponse()
                answer, status, headers = response.read(), response.status, response.getheaders()
                length = response.getheader("content-length")
            except (OSError, http.client.HTTPException):
                request.close_connection = True
                request.connection.close()
                return
            finally:
                upstream.close()
            if kind in ("hold", "postpone"):
                self.late.append(status)
            if kind in ("lose", "postpone"):
                request.close_connection = True
                request.connection.close()
                return
            if kind == "gone":
                keys = re.findall(rb"<Key>.*?</Key>", body)
                errors = (b"<Error>%s<Code>NoSuchKey</Code><Message>Key not found</Message></Error>" % key for key in keys)
                answer = b"<DeleteResult>%s</DeleteResult>" % b"".join(errors)
            if kind == "stall":
                time.sleep(fault["seconds"])
            if request.command == "HEAD" and length:
                headers = [(name, value) for name, value in headers if name.lower() != "content-length"]
                headers.append(("content-length", length))
                self._answer(request, status, headers, b"")
                return
        headers = [(name, value) for name, value in headers
                   if name.lower() not in ("content-length", "transfer-encoding", "connection")]
        bodiless = request.command == "HEAD" or status in (204, 304)
        self._answer(request, status, headers if bodiless else headers + [("content-length", str(len(answer)))],
                     b"" if bodiless else answer)

    @staticmethod
    def _answer(request, status: int, headers: list, body: bytes) -> None:
        request.send_response_only(status)
        for name, value in headers:
            request.send_header(name, value)
        request.end_headers()
        request.wfile.write(body)

    def __enter__(self) -> "FaultProxy":
        # `shutdown` blocks for up to one poll interval.
        threading.Thread(target=self.server.serve_forever, kwargs={"poll_interval": 0.1}, daemon=True).start()
        return self

    def __exit__(self, *_) -> None:
        self.server.shutdown()
        self.server.server_close()


def main() -> None:
    import argparse

    parser = argparse.ArgumentParser(description="An S3 server for tests, until stdin ends.")
    parser.add_argument("--bucket", default="bucket")
    bucket = parser.parse_args().bucket
    with Server(bucket) as server, FaultProxy(server.endpoint) as proxy:
        details = {"endpoint": proxy.endpoint, "direct": server.endpoint, "access_key": ACCESS_KEY,
                "secret_key": SECRET_KEY, "bucket": bucket}
        print(json.dumps(details), flush=True)
        for line in sys.stdin:
            call = json.loads(line)
            getattr(proxy, {"fail": "fail", "heal": "heal"}[call.pop("call")])(**call)
            print("{}", flush=True)


if __name__ == "__main__":
    main()
