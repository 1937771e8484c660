"""A real S3 server (SeaweedFS, conda-forge's build) on ports of its own, and a proxy before it that fails when told.

In Python:

    with s3.Server() as server, s3.FaultProxy(server.endpoint) as proxy:
        os.environ | server.environment(proxy.endpoint)
        proxy.fail("lose", method="PUT", path=r"metadata\\.json$", times=1)

From another program, with one JSON object a line: the first line of stdout tells endpoint, keys and bucket, each line of
stdin is a call of `fail` or `heal`, and the end of stdin ends the server:

    python tests/support/s3.py --bucket b
    {"endpoint": …, "direct": …, "access_key": …, "secret_key": …, "bucket": "b"}
    {"call": "fail", "kind": "throttle", "times": 3}

What a fault does to a request that fits: `refuse` closes the connection before anything is read, `throttle` answers 503
SlowDown, `error` answers 500, `deny` 403, `lose` lets the server do it and then closes the connection without an answer, `stall`
answers after `seconds`, `hold` keeps it from the server until `heal`, whether the client is still there or not, and `postpone` does so
after it has answered 500. `mismatch` answers 412, `unknown` 501, `flip` changes a bit in the middle of the body. A deletion is a POST.
`unrouted` is the 404 of a gateway, `page` its 200. `boast` is a 403 that announces a petabyte and ends after 9 MiB.
`circle` is a page of a listing that leads to itself, `dead_end` one that is truncated and has no token.
`heedless` answers a PUT as done, whatever its condition.
`gone` lets the server delete, and answers of each key that it was not there, as Garage does of one that is not.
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

sys.path += [str(Path(__file__).parent), str(Path(__file__).resolve().parents[1] / "conformance")]
from conda import programs  # noqa: E402
from harness.server import free_port  # noqa: E402

ACCESS_KEY = "testkey"
SECRET_KEY = "testsecret"
START_SECONDS = 60
#: A new server takes one object, and then holds writes back for up to 19 s (seaweedfs/seaweedfs, pull request 9092), which is
#: nearly all the time that a broker gives a bucket at its start. None is held that comes so long after the first.
WARM_UP_SECONDS = 15
VERSION = "4.18"
#: Goes before its command. It looks for news by several timers a hundred times a second: with a slack of 50 ms and one thread
#: that costs a tenth. A request wakes it at once if it is idle; if it is busy, the request may have to wait.
THRIFTY = ["sh", "-c", 'echo 50000000 >/proc/self/timerslack_ns; GOMAXPROCS=1 exec "$@"', "sh"]


class Server:
    """The server, its data in a temporary directory. `stop` and `start` play an outage without losing data."""

    def __init__(self, *buckets: str) -> None:
        self.directory = None
        self.buckets = buckets or ("bucket",)
        self.process = None
        self._client = None
        self.ports = [free_port() for _ in range(9)]
        self.endpoint = f"http://127.0.0.1:{self.ports[0]}"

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
            f"-dir={self.directory}/data", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false",
            f"-master.port={master}", f"-master.port.grpc={master_grpc}", "-master.volumeSizeLimitMB=256",
            # No volume is rewritten beside a test, as it would be after a quarter of an hour.
            "-master.garbageThreshold=2",
            f"-volume.port={volume}", f"-volume.port.grpc={volume_grpc}", "-volume.max=100",
            "-volume.preStopSeconds=0", "-volume.minFreeSpace=1", f"-filer.port={filer}",
            f"-filer.port.grpc={filer_grpc}", "-s3", f"-s3.port={s3}", f"-s3.port.grpc={s3_grpc}",
            f"-s3.port.iceberg={iceberg}", f"-s3.config={self.directory}/s3.json", *sockets]
        self.log = open(self.directory / "log", "ab")
        weed = programs("seaweedfs", VERSION) / "weed"
        self.process = subprocess.Popen([*THRIFTY, weed, f"-logdir={self.directory}", "server", *options],
                                        stdout=self.log, stderr=self.log, cwd=self.directory)
        deadline = time.monotonic() + START_SECONDS
        for bucket in self.buckets:
            while not self._bucket_is_there(bucket):
                if self.process.poll() is not None or time.monotonic() > deadline:
                    tail = (self.directory / "log").read_text(errors="replace")[-2000:]
                    self.stop()
                    raise RuntimeError(f"the S3 server did not start:\n{tail}")
                time.sleep(0.1)
        if is_new:
            time.sleep(WARM_UP_SECONDS)
        return self

    def _bucket_is_there(self, bucket: str) -> bool:
        import botocore.exceptions

        try:
            client = self.client()
            try:
                client.create_bucket(Bucket=bucket)
            except client.exceptions.BucketAlreadyOwnedByYou:
                pass
            except client.exceptions.BucketAlreadyExists:
                pass
            # Ready is who can keep an object, too.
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
        """The boto3 client that all share: to make one costs as much as dozens of requests."""
        self._client = self._client or self.new_client()
        return self._client

    def new_client(self):
        """A boto3 client that fails at once."""
        import boto3
        from botocore.config import Config

        config = Config(retries={"total_max_attempts": 1}, connect_timeout=2, read_timeout=20,
                        s3={"addressing_style": "path"})
        client = boto3.client("s3", endpoint_url=self.endpoint, aws_access_key_id=ACCESS_KEY,
                              aws_secret_access_key=SECRET_KEY, region_name="us-east-1", config=config)
        # It keeps no connection, which the server might close just when the next request is sent.
        client.meta.events.register("before-send", lambda request, **_: request.headers.update(Connection="close"))
        return client

    def environment(self, endpoint: str | None = None) -> dict:
        """Variables for a program that is to use the server, directly or by a proxy at `endpoint`."""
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
        return self.start()

    def __exit__(self, *_) -> None:
        # An orderly stop takes ten seconds, for data that nobody wants any more.
        if self.process:
            self.process.kill()
        self.stop()
        # It has no option for where these are.
        for port in self.ports:
            for left in Path("/tmp").glob(f"seaweedfs-*-grpc-{port}.sock"):
                left.unlink(missing_ok=True)
        if self.directory:
            self.log.close()
            shutil.rmtree(self.directory, ignore_errors=True)


@functools.cache
def shared() -> Server:
    """One server for all tests of this process. Each keeps to a prefix of the bucket `tables` that no other of its directory has."""
    server = Server("tables")
    atexit.register(server.__exit__)
    return server.start()


#: Faults that are answers. Clients try again after those from 500 on.
REFUSALS = {"throttle": (503, "SlowDown"), "error": (500, "InternalError"), "deny": (403, "AccessDenied"),
            "mismatch": (412, "PreconditionFailed"), "unknown": (501, "NotImplemented")}
#: What a gateway says while it has no store behind it.
FOREIGN = {"unrouted": (404, b"404 page not found\n"), "page": (200, b"<html><body><h1>Back soon</h1></body></html>")}
#: Pages of a listing that do not lead to its end.
TRUNCATED = b"<ListBucketResult><IsTruncated>true</IsTruncated>%s</ListBucketResult>"
FOREIGN["circle"] = 200, TRUNCATED % b"<NextContinuationToken>x</NextContinuationToken>"
FOREIGN["dead_end"] = 200, TRUNCATED % b"<NextMarker>x</NextMarker>"


class FaultProxy:
    """Passes requests on to `upstream`, but for those that a fault is set for. With a certificate and its key it speaks TLS."""

    def __init__(self, upstream: str, tls: tuple[Path, Path] | None = None) -> None:
        self.upstream = urlsplit(upstream)
        self.faults: list[dict] = []
        self.seen: list[tuple[str, str]] = []
        self.struck: list[tuple[str, str, str]] = []
        self.lock = threading.Lock()
        #: How the server has answered requests that were held.
        self.late: list[int] = []
        proxy = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            # Or the body of an answer waits until its head is acknowledged, which a client puts off for 40 ms.
            disable_nagle_algorithm = True

            def handle_request(self) -> None:
                proxy.pass_on(self)

            do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = handle_request

            def log_message(self, *_) -> None:
                pass

        class Listener(http.server.ThreadingHTTPServer):
            daemon_threads = True

            def handle_error(self, *_) -> None:
                pass  # a client that went away is not news here

        self.server = Listener(("127.0.0.1", 0), Handler)
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*tls)
            self.server.socket = context.wrap_socket(self.server.socket, server_side=True, do_handshake_on_connect=False)
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self.server.server_address[1]}"

    def fail(self, kind: str, method: str = "", path: str = "", times: int | None = None, seconds: float = 0, header: str = "host") -> None:
        """From now on, `times` requests (or all) with this method, this header and a path that has the pattern in it fail."""
        with self.lock:
            self.faults.append({"kind": kind, "method": method, "path": re.compile(path), "times": times,
                                "seconds": seconds, "header": header, "healed": threading.Event()})

    def heal(self) -> None:
        with self.lock:
            for fault in self.faults:
                fault["healed"].set()
            self.faults.clear()

    def _fault(self, method: str, path: str, headers) -> dict | None:
        with self.lock:
            self.seen.append((method, path))
            for fault in self.faults:
                if fault["times"] != 0 and fault["method"] in ("", method) and fault["path"].search(path) and fault["header"] in headers:
                    if fault["times"] is not None:
                        fault["times"] -= 1
                    self.struck.append((fault["kind"], method, path))
                    return fault
        return None

    def pass_on(self, request: http.server.BaseHTTPRequestHandler) -> None:
        fault = self._fault(request.command, request.path, request.headers)
        kind = fault["kind"] if fault else None
        # As AWS does, and not this server.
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
        if kind in REFUSALS:
            status, code = REFUSALS[kind]
            answer = f"<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>told to</Message></Error>".encode()
            headers = [("content-type", "application/xml")]
        elif kind in FOREIGN:
            (status, answer), headers = FOREIGN[kind], []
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
        # Its end waits for the next look.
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
        told = {"endpoint": proxy.endpoint, "direct": server.endpoint, "access_key": ACCESS_KEY,
                "secret_key": SECRET_KEY, "bucket": bucket}
        print(json.dumps(told), flush=True)
        for line in sys.stdin:
            call = json.loads(line)
            getattr(proxy, {"fail": "fail", "heal": "heal"}[call.pop("call")])(**call)
            print("{}", flush=True)


if __name__ == "__main__":
    main()
