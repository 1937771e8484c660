"""Connections to the object store over TLS, and recovery from unreadable CA and profile files."""

import os
import shutil
import tempfile
import unittest
from pathlib import Path

from object_store.test_aws_credentials import ONLY_LOOPBACK
from support.certificates import certificate
from support.lake_broker import LakeBroker, offsets_of, until
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class BucketTlsTests(SharedBucketMixin, AsyncCase):
    @classmethod
    def setUpClass(cls):
        from support import s3

        super().setUpClass()
        cls.home = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.tls = certificate(cls.home, "store")
        cls.secure = cls.enterClassContext(s3.FaultProxy(cls.store.endpoint, cls.tls))
        (cls.home / "none").mkdir()

    def served(self, endpoint: str, trusted: bytes) -> LakeBroker:
        """Returns a broker that trusts only the certificates in `trusted` and uses a per-test key prefix."""
        (self.home / "trusted.pem").write_bytes(trusted)
        env = s3_env() | {"SSL_CERT_FILE": str(self.home / "trusted.pem"), "SSL_CERT_DIR": str(self.home / "none")}
        return LakeBroker(head=s3_head(endpoint, 1), stream=f'published = "s3://tables/{self._testMethodName}"', env=env)

    async def publishes(self, broker: LakeBroker) -> None:
        await broker.publish(0, 10)
        table = f"s3://tables/{self._testMethodName}/t/t"
        until(lambda: len(offsets_of(table, self.store.pyiceberg())) == 10, "the rows were not published")

    async def test_publishing_resumes_once_certificate_is_trusted(self):
        nonsense = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
        trusted, file = nonsense + self.tls[0].read_bytes(), self.home / "trusted.pem"
        with self.served(self.secure.endpoint, trusted) as broker:
            # Simulate a CA that is not installed, or that cannot be read because of EMFILE.
            broker.kill()
            file.write_bytes(b"")
            broker.start()
            until(lambda: "untrusted TLS certificate" in broker.log(), "the untrusted certificate was not reported")
            file.write_bytes(trusted)
            await self.publishes(broker)

    async def test_publishing_resumes_once_aws_profile_is_readable(self):
        # The lower-priority file also names a loopback endpoint, so no request can leave this machine.
        first, second = self.home / "credentials", self.home / "config"
        second.write_text("[default]\nendpoint_url = http://127.0.0.1:1\n")
        first.write_text(f"[default]\nendpoint_url = {self.store.endpoint}\n")
        env = s3_env() | {"AWS_SHARED_CREDENTIALS_FILE": str(first), "AWS_CONFIG_FILE": str(second)}
        with LakeBroker(stream=f'published = "s3://tables/{self._testMethodName}"', env=env) as broker:
            broker.kill()
            # Make the file unreadable, as EMFILE would.
            moved = first.rename(self.home / "aside")
            first.symlink_to(first.name)
            broker.start()
            until(lambda: "cannot read" in broker.log(), "the read failure was not logged")
            moved.replace(first)
            await self.publishes(broker)

    async def test_plain_http_needs_no_ca_certificates_or_readable_profile(self):
        broker, loop = self.served(self.store.endpoint, b""), self.home / "loop"
        loop.symlink_to(loop.name)
        broker.env["AWS_CONFIG_FILE"] = str(loop)
        with broker:
            await self.publishes(broker)

    async def test_untrusted_store_receives_no_requests(self):
        for trusted in certificate(self.home, "other")[0].read_bytes(), b"":
            with self.subTest(has_authorities=bool(trusted)):
                requests, broker = len(self.secure.seen), self.served(self.secure.endpoint, trusted)
                self.addCleanup(broker.__exit__, None)
                self.assertRaisesRegex(AssertionError, "(?s)error: untrusted TLS certificate .* SSL_CERT_FILE", broker.start)
                self.assertEqual(self.secure.seen[requests:], [])

    def test_bucket_name_with_dot_uses_path_style_on_aws(self):
        env = ONLY_LOOPBACK | dict.fromkeys(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"], os.devnull)
        broker = LakeBroker(stream='published = "s3://my.tables/p"', env=s3_env() | env)
        self.addCleanup(broker.__exit__, None)
        self.assertRaisesRegex(AssertionError, "GET https://s3.us-east-1.amazonaws.com/my.tables/p/", broker.start)
