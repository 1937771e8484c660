"""S3 credential and endpoint resolution: the broker picks what the AWS CLI would pick, or fails."""

import http.server
import json
import re
import tempfile
import threading
import unittest
from pathlib import Path

from support.lake_broker import LakeBroker

NAMED = {"AWS_PROFILE": "p"}
#: Proxy settings that keep all requests on loopback.
ONLY_LOOPBACK = dict.fromkeys(["HTTPS_PROXY", "https_proxy"], "http://127.0.0.1:1") | dict.fromkeys(["NO_PROXY", "no_proxy"], "127.0.0.1")


def keys(name: str, indent: str = "") -> str:
    return f"{indent}aws_access_key_id = {name}\n{indent}aws_secret_access_key = secret\n"


class FakeAwsHandler(http.server.BaseHTTPRequestHandler):
    """Instance metadata service that issues the key MACHINE, and S3 endpoint whose 403 responses name the key and path used."""

    def do_GET(self):
        status, body = 200, "role"
        if signed := re.search(r"Credential=(\w+)", self.headers.get("authorization", "")):
            status, body = 403, f"<Error><Message>{signed[1].lower()} at {self.path.split('/')[1]}</Message></Error>"
        elif self.path.endswith("/role"):
            name = "OTHER" if self.path.startswith("/other/latest/") else "MACHINE"
            body = json.dumps({"AccessKeyId": name, "SecretAccessKey": "secret", "Token": "t", "Expiration": "2999-01-01T00:00:00Z"})
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    do_PUT = do_GET

    def log_message(self, *_):
        pass


class AwsCredentialTests(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.home = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cloud = cls.enterClassContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), FakeAwsHandler))
        threading.Thread(target=cloud.serve_forever, daemon=True).start()
        cls.addClassCleanup(cloud.shutdown)
        cls.url = f"http://127.0.0.1:{cloud.server_port}"

    def assert_start_fails(self, expected_error: str, config: str = "", credentials: str = "", env: dict | None = None) -> None:
        """Asserts that starting a broker with a new S3 stream fails with a message that matches `expected_error`."""
        files = {"AWS_CONFIG_FILE": self.home / "config", "AWS_SHARED_CREDENTIALS_FILE": self.home / "credentials"}
        for file, text in zip(files.values(), (config, credentials)):
            file.write_text(text)
        usual = ONLY_LOOPBACK | files | {"HOME": self.home, "AWS_ENDPOINT_URL": self.url, "AWS_METADATA_ENDPOINT": self.url}
        broker = LakeBroker(stream='published = "s3://tables/p"', env=usual | (env or {}))
        self.addCleanup(broker.__exit__, None)
        with self.subTest(config=config, credentials=credentials, env=env):
            self.assertRaisesRegex(AssertionError, expected_error, broker.start)

    def test_profiles_are_parsed_like_aws_cli(self):
        self.assert_start_fails("machine at tables")
        self.assert_start_fails("file at tables", credentials="[default]\n" + keys("FILE") + "s3 =\n" + keys("NESTED", "  "))
        self.assert_start_fails("file at tables", credentials="  [default]\n" + keys("FILE", "    "))
        self.assert_start_fails("file at tables", credentials="[default]\n" + keys("FILE").replace(" =", ":"))
        self.assert_start_fails("file at tables", "[profile default]\n" + keys("FILE"))
        self.assert_start_fails("file at tables", '[profile "p"]\n' + keys("FILE"), env=NAMED)
        self.assert_start_fails("file at tables", "", f"[default]\n{keys('USUAL')}[p]\n{keys('FILE')}", {"AWS_DEFAULT_PROFILE": "p"})
        self.assert_start_fails("file at tables", "", "[default]\n" + keys("FILE"), {"AWS_SHARED_CREDENTIALS_FILE": "~/credentials"})
        services = f"[services own]\ns3 =\n  endpoint_url = {self.url}/own\nsts =\n  endpoint_url = {self.url}/sts\n"
        self.assert_start_fails("machine at own", f"[default]\nservices = own\nendpoint_url = {self.url}\n{services}", env={"AWS_ENDPOINT_URL": ""})

    def test_web_identity_takes_precedence_over_profile_without_keys(self):
        pod = {"AWS_ROLE_ARN": "r", "AWS_WEB_IDENTITY_TOKEN_FILE": self.home / "of-the-pod"}
        self.assert_start_fails("token file .*of-the-pod", "[default]\nrole_arn = r\nweb_identity_token_file = t\n", env=pod)
        self.assert_start_fails("token file .*of-the-pod", "[default]\ncredential_process = vault\n", env=pod)
        self.assert_start_fails("uses role_arn", "[default]\nrole_arn = other\nsource_profile = p\n", env=pod)

    def test_unusable_credential_source_does_not_fall_back_to_another(self):
        role = "role_arn = arn:aws:iam::123456789012:role/r\nsource_profile = default\n"
        self.assert_start_fails("uses role_arn", "[profile p]\n" + role, "[default]\n" + keys("FILE"), NAMED)
        self.assert_start_fails("uses role_arn", "[default]\n" + role, "[default]\n" + keys("FILE"))
        self.assert_start_fails("set at tables", "[default]\n" + role, env={"AWS_ACCESS_KEY_ID": "SET", "AWS_SECRET_ACCESS_KEY": "secret"})
        self.assert_start_fails("uses credential_process", "[default]\ncredential_process = vault\n")
        self.assert_start_fails("file at tables", "[default]\ncredential_process = vault\n", "[default]\n" + keys("FILE"))
        self.assert_start_fails("uses sso_account_id", "[default]\nsso_session = s\nsso_account_id = 1\n")
        self.assert_start_fails("lacks aws_access_key_id or", credentials="[default]\naws_access_key_id = FILE\n")
        self.assert_start_fails("without AWS_SECRET_ACCESS_KEY", env={"AWS_ACCESS_KEY_ID": "SET"})
        container = {"AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{self.url}/other/latest/role"}
        self.assert_start_fails("requires AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", env=container)
        self.assert_start_fails("other at tables", env=container | {"AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": self.home / "config"})
        self.assert_start_fails("AWS_EC2_METADATA_DISABLED is set", env={"AWS_EC2_METADATA_DISABLED": "true"})
        self.assert_start_fails("other at tables", env={"AWS_EC2_METADATA_SERVICE_ENDPOINT": f"{self.url}/other/"})
        self.assert_start_fails("not in any readable file", credentials="[default]\n" + keys("FILE"), env=NAMED)
        self.assert_start_fails("(?s)is empty or .*s3_profile_not_found.* or select no profile", "[profile p]\n", env=NAMED)
