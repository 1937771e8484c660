"""What is accepted and does not do what it seems to is told of, by a check as by a start."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from broker import ADAPTER


class Inert(unittest.TestCase):
    def setUp(self):
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def told(self, *args, files: dict | None = None, env: dict | None = None) -> str:
        """What a command that succeeds writes to standard error."""
        for name, text in (files or {}).items():
            (self.home / name).write_text(text)
        how = {"cwd": self.home, "env": os.environ | (env or {}), "capture_output": True, "text": True, "timeout": 60}
        done = subprocess.run([str(ADAPTER.program()), *map(str, args)], **how)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stderr

    def of_policy(self, text: str, *more, **how) -> str:
        (self.home / "policy.toml").write_text(text)
        return self.told("--check", "--policy", "policy.toml", *more, **how)

    def test_the_log_is_only_silenced_by_a_level(self):
        issuer = '[[issuer]]\nissuer = "i"\naudience = "a"\njwks_file = "none"\ngrants = "*"\n'
        heard = ["warn", "warning", "info ", "streamcast_uring::journal=debug", "off, streamcast_uring::auth=warn"]
        for value in [*heard, "off", "error", "streamcast_uring=error"]:
            with self.subTest(value):
                self.assertEqual("cannot be read" in self.of_policy(issuer, env={"STREAMCAST_LOG": value}), value in heard)

    def test_keys_that_have_slipped_into_a_schema(self):
        schema = '[[stream]]\nname = "r"\n[stream.schema]\n"$schema" = "x"\nrequired = ["a"]\n'
        column = '[stream.schema.properties.a]\ntype = "integer"\n'
        for text, word in [(schema + 'published = "s3://b/p"\n' + column, "published"), (schema + column + 'auth.policy = "p"\n', "auth")]:
            with self.subTest(word):
                self.assertRegex(self.told("--check", files={"streamcast.toml": text}), f"keyword .*{word}.*no effect")
        self.assertEqual(self.told("--check", files={"streamcast.toml": schema + column}), "")

    def test_what_a_policy_or_a_key_can_never_match(self):
        def policy(origin="https://app.example:8443", streams="eu.*", name="etl") -> str:
            return f'origins = ["{origin}"]\n[[principal]]\nname = "{name}"\n[principal.grants]\n"data.read" = "{streams}"\n'

        self.assertNotIn("warning", self.told("keys", "add", "etl"))
        self.assertEqual(self.of_policy(policy(), "--keys", "keys.json"), "")
        for text, says in [
            (policy(origin="https://app.example:443"), "without :443"),
            (policy(streams="*.eu"), "*.eu"),
            (policy(streams="a,b"), "a,b"),
            (policy(name="ETL"), "may do nothing"),
        ]:
            with self.subTest(says):
                self.assertIn(says, self.of_policy(text, "--keys", "keys.json"))
        self.assertIn('warning: " b"', self.told("keys", "add", "other", "--grant", "data.read=a, b"))

    def test_an_issuer_without_a_key_that_could_sign(self):
        issuer = '[[issuer]]\nissuer = "i"\naudience = "a"\njwks_file = "jwks.json"\ngrants = "*"\n'
        rsa = '{"kty": "RSA", "alg": "%s", "n": "AQAB", "e": "AQAB"}'
        for keys, is_told in [(rsa % "RS256", False), (rsa % "PS256", True), ('{"kty": "oct", "k": "AQAB"}', True), ("", True)]:
            with self.subTest(keys):
                self.assertEqual("has no key" in self.of_policy(issuer, files={"jwks.json": '{"keys": [%s]}' % keys}), is_told)
