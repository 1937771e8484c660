"""Warnings about settings that are valid but have no effect."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from support.broker import ADAPTER


class IneffectiveSettingWarnings(unittest.TestCase):
    def setUp(self):
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def stderr_of(self, *args, files: dict | None = None, env: dict | None = None) -> str:
        """Runs a command that must succeed and returns its stderr."""
        for name, text in (files or {}).items():
            (self.home / name).write_text(text)
        options = {"cwd": self.home, "env": os.environ | (env or {}), "capture_output": True, "text": True, "timeout": 60}
        done = subprocess.run([str(ADAPTER.program()), *map(str, args)], **options)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stderr

    def check_policy(self, text: str, *more, **options) -> str:
        (self.home / "policy.toml").write_text(text)
        return self.stderr_of("--check", "--policy", "policy.toml", *more, **options)

    def test_only_an_explicit_log_level_suppresses_warnings(self):
        issuer = '[[issuer]]\nissuer = "i"\naudience = "a"\njwks_file = "none"\ngrants = "*"\n'
        enabled_levels = ["warn", "warning", "info ", "streamcast_journal=debug", "off, streamcast_auth=warn"]
        for value in [*enabled_levels, "off", "error", "streamcast=error"]:
            with self.subTest(value):
                self.assertEqual("cannot load a token issuer's JWKS" in self.check_policy(issuer, env={"STREAMCAST_LOG": value}), value in enabled_levels)

    def test_config_keys_misplaced_in_the_schema_table_of_an_existing_stream_cause_a_warning(self):
        (self.home / "root" / "r").mkdir(parents=True)
        schema = '[[stream]]\nname = "r"\n[stream.schema]\n"$schema" = "x"\nrequired = ["a"]\n'
        column = '[stream.schema.properties.a]\ntype = "integer"\n'
        for text, word in [(schema + 'published = "s3://b/p"\n' + column, "published"), (schema + column + 'auth.policy = "p"\n', "auth")]:
            with self.subTest(word):
                self.assertRegex(self.stderr_of("--check", "--root", "root", files={"streamcast.toml": text}), f"not enforced.*unsupported keyword .*{word}")
        self.assertEqual(self.stderr_of("--check", files={"streamcast.toml": schema + column}), "")

    def test_grants_and_origins_that_can_never_match_cause_a_warning(self):
        def policy(origin="https://app.example:8443", streams="eu.*", name="etl") -> str:
            return f'origins = ["{origin}"]\n[[principal]]\nname = "{name}"\n[principal.grants]\n"data.read" = "{streams}"\n'

        self.assertNotIn("warning", self.stderr_of("keys", "add", "etl"))
        self.assertEqual(self.check_policy(policy(), "--keys", "keys.json"), "")
        for text, expected_text in [
            (policy(origin="https://app.example:443"), "default port :443"),
            (policy(streams="*.eu"), "*.eu"),
            (policy(streams="a,b"), "a,b"),
            (policy(name="ETL"), "grants nothing"),
        ]:
            with self.subTest(expected_text):
                self.assertIn(expected_text, self.check_policy(text, "--keys", "keys.json"))
        self.assertIn('warning: " b"', self.stderr_of("keys", "add", "other", "--grant", "data.read=a, b"))

    def test_issuer_without_a_usable_signing_key_causes_a_warning(self):
        issuer = '[[issuer]]\nissuer = "i"\naudience = "a"\njwks_file = "jwks.json"\ngrants = "*"\n'
        rsa, strong = '{"kty": "RSA", "alg": "%s", "n": "%s", "e": "AQAB"}', "_" * 344
        unusable = rsa % ("RS256", "_" * 172), rsa % ("RSA-OAEP", strong), '{"kty": "oct", "k": "AQAB"}', ""
        for keys, expect_warning in [(rsa % ("PS256", strong), False), *((keys, True) for keys in unusable)]:
            with self.subTest(keys):
                self.assertEqual("has no usable signing key" in self.check_policy(issuer, files={"jwks.json": '{"keys": [%s]}' % keys}), expect_warning)
