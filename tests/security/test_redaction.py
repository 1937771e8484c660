"""No error or log line repeats a password."""

import json
import subprocess
import tempfile
from pathlib import Path

from security.auth_fixtures import JwtTestCase, request
from support.broker import TIMEOUT_S, AsyncTestCase, Broker, http
from support.settings import BINARY

SECRET = "marmalade"
NO_BUCKET = ["env", "AWS_ACCESS_KEY_ID=dummy", "AWS_SECRET_ACCESS_KEY=dummy", "AWS_ENDPOINT_URL=http://127.0.0.1:1"]
LOCATIONS = [
    f"https://ann:{SECRET}@127.0.0.1/t",
    f"s3://ann:a/b+{SECRET}@bucket/t",
    f'https://ann:two "{SECRET}" words@127.0.0.1/t',
    f"https://ann:{SECRET * 20}@127.0.0.1/t",
    f"https://127.0.0.1/t?password={SECRET}",
]


class Redaction(AsyncTestCase):
    def assert_refused_without_secret(self, *args, cwd=None) -> None:
        done = subprocess.run([BINARY, *args], cwd=cwd, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertIn("error", done.stderr, args)
        self.assertNotIn(SECRET, done.stdout + done.stderr)

    async def test_responses_and_logs_of_either_format(self):
        for log_format in "json", "text":
            async with Broker(log="trace", prefix=NO_BUCKET, args=["--log-format", log_format]) as broker:
                for location in LOCATIONS:
                    for path, body in [
                        ("/v1/admin/create", {"stream": "s", "published": location}),
                        ("/v1/admin/restore", {"stream": "s", "published": location}),
                        ("/v1/admin/delete", {"stream": location}),
                        ("/v1/streams", {"name": "s", location: 1}),
                        ("/v1/query", {"sql": f"SELECT * FROM '{location}'"}),
                    ]:
                        answer = await http(broker.port, "POST", path, body=json.dumps(body).encode())
                        self.assertGreaterEqual(answer.code, 400, answer.text)
                        self.assertNotIn(SECRET, answer.text, path)
                log = broker.log_path.read_text()
                self.assertIn("https://…@127.0.0.1/t", log)
                self.assertEqual([line for line in log.splitlines() if SECRET in line], [])

    def test_arguments_and_configuration(self):
        home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for location in [*LOCATIONS, f"ann:{SECRET}@127.0.0.1/t"]:
            for args in ["relay", location, "--check"], ["--listen", location], ["streams", "--unknown", location], [location]:
                self.assert_refused_without_secret(*args, cwd=home)
            for line in "listen = '{}'", "lake.published = '{}'", "url = '{}'", "cores = ['{}']", "root = '{}' x":
                (home / "config.toml").write_text(line.format(location))
                self.assert_refused_without_secret("--config", "config.toml", "--check", cwd=home)

    def test_misplaced_passwords(self):
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "file.toml"
        for option, text in [
            ("--config", f"[s3]\nsecret_access_key = {SECRET}"),
            ("--config", f"[s3]\nsecret_access_key = '{SECRET}"),
            ("--config", f"s3 = {{ regoin = 'x', secret_access_key = '{SECRET}' }}"),
            ("--config", f"[auth]\npasswd = '{SECRET}'"),
            ("--policy", f"principal = ['ann:{SECRET}']"),
            ("--policy", f"[[principal]]\nname = 'ann:{SECRET}'"),
        ]:
            path.write_text(text)
            self.assert_refused_without_secret(option, path, "--check")


class TokenPrincipal(JwtTestCase):
    async def test_audit_log_keeps_a_name_that_resembles_a_url_with_a_password(self):
        await self.codes(request("DELETE", "/v1/streams/r", self.token(sub="ann@example.com")))
        self.assertIn('"principal":"https://id.example:ann@example.com"', self.log())
