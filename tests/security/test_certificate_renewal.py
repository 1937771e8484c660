"""Changed TLS files are loaded without a signal."""

import asyncio
import shutil
import ssl
import subprocess
import unittest

from security.auth_fixtures import basic, codes, request
from security.tls_fixtures import TlsTestCase, trusting
from support.broker import eventually, metrics
from support.certificates import certificate

EXPIRY = "streamcast_tls_certificate_expiry_timestamp_seconds"


def not_after(cert) -> int:
    line = subprocess.run(["openssl", "x509", "-noout", "-enddate", "-in", cert], check=True, capture_output=True, text=True).stdout
    return ssl.cert_time_to_seconds(line.strip().removeprefix("notAfter="))


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class CertificateRenewal(TlsTestCase):
    async def expiry_and_failure(self) -> tuple[float, float]:
        answer = await self.secret(request("GET", "/metrics", basic("ops") | {"Connection": "close"}), until=b"never")
        found = metrics(answer.decode())
        return found[EXPIRY], found["streamcast_reload_unfinished"]

    async def test_renewal_takes_effect_once_certificate_and_key_match(self):
        first_expiry = not_after(self.cert)
        self.assertEqual(await self.expiry_and_failure(), (first_expiry, 0))
        # Validity is in whole seconds, and the two certificates must differ in it.
        await asyncio.sleep(1.1)
        cert, key = certificate(self.broker.home, "renewed")
        async with self.connect("r") as established:
            await established.recv()
            link = self.broker.home / "link"
            link.symlink_to(cert)
            link.rename(self.cert)
            await eventually(lambda: "tls_key_mismatch" in self.log(), "the mismatch was not logged")
            self.assertEqual(await self.expiry_and_failure(), (first_expiry, 1))

            shutil.copy(key, self.key_file)
            await eventually(lambda: "loaded the changed TLS files" in self.log(), "the renewal was not loaded")
            await (await established.ping())
        self.context = trusting(cert)
        self.assertEqual(codes(await self.secret(request("GET", "/healthz"))), [200])
        self.assertEqual(await self.expiry_and_failure(), (not_after(cert), 0))
