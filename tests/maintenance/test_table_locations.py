"""The default table location, and S3 settings per storage profile."""

import contextlib
import subprocess

from support.batch_api_client import Api
from support.lake_broker import EAGER, LakeBroker, offsets_of, until
from support.lake_case import AsyncCase, SharedBucketMixin
from support.lake_commands import command
from support.settings import BINARY


class TableLocationTests(SharedBucketMixin, AsyncCase):
    def published(self, location: str, name: str) -> list[int]:
        return offsets_of(f"{location}/{name}/{name}", self.store.pyiceberg())

    async def test_default_location_applies_only_to_new_streams(self):
        location = f"s3://tables/{self.bucket_prefix}"
        with LakeBroker(head="registry = {}", env=self.store.environment()) as broker, contextlib.closing(Api(broker.port)) as api:
            self.assertEqual(api.create("old").status, 201)
            api.close()
            broker.stop()
            declared = broker.config.read_text() + "[[stream]]\nname = 'declared'\ndurable = true\n"
            broker.config.write_text(f'published = "{location}"\n{declared}')
            command = [BINARY, "create", "made", "--schema", broker.id_schema(), "--config", broker.config]
            subprocess.run(command, env=broker.env, check=True, capture_output=True)
            broker.start()
            self.assertEqual(api.create("posted").status, 201)
            self.assertTrue(broker.control("create", "managed", "--schema", broker.id_schema()))
            api.close()
            broker.stop()
            # Streams keep their location when the default changes.
            broker.config.write_text(f'published = "{location}/other"\n{declared}')
            broker.start()
            local, remote = ("t", "old", "managed"), ("declared", "made", "posted")
            for name in local + remote:
                broker.publish_to(name, 2)
            broker.stop()
            for name in local:
                self.assertEqual(offsets_of(broker.root / name / name / "published" / name), [1, 2], name)
            for name in remote:
                self.assertEqual(self.published(location, name), [1, 2], name)
            self.assertEqual({key.split("/")[1] for key in self.store.keys("tables", f"{self.bucket_prefix}/")}, set(remote))

    async def test_undeclared_streams_serve_rows_that_only_the_bucket_holds(self):
        with LakeBroker(head=f'published = "s3://tables/{self.bucket_prefix}"', env=self.store.environment()) as broker:

            def read(name: str) -> list[int]:
                with contextlib.closing(Api(broker.port)) as api:
                    return [entry["offset"] for entry in api.get(f"/v1/streams/{name}/entries").json["entries"]]

            with contextlib.closing(Api(broker.port)) as api:
                self.assertEqual(api.create("posted").status, 201)
            self.assertEqual(command(broker, "create", "made").returncode, 0)
            for name in "posted", "made":
                broker.publish_to(name, 2)
                self.assertEqual(command(broker, "flush", name, "--evict").returncode, 0)
                broker.publish_to(name, 1)
                self.assertEqual(read(name), [1, 2, 3], name)
            broker.stop()
            broker.start()
            self.assertEqual(read("posted"), [1, 2, 3])

    async def test_each_storage_profile_uses_its_own_endpoint_and_credentials(self):
        from support import s3

        base, valid = f"s3://tables/{self.bucket_prefix}", self.store.environment()
        keys = {name: valid[name] for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")}
        env = valid | {name: "invalid" for name in keys} | {f"{name}_OWN": value for name, value in keys.items()}
        with s3.FaultProxy(self.store.endpoint) as proxy:
            head = f"""
                registry.profiles.direct = {{ revision = "1", published = "{base}/a", s3.env_suffix = "OWN" }}
                registry.profiles.proxied = {{ revision = "1", published = "{base}/b", s3 = {{ env_suffix = "OWN", endpoint = "{proxy.endpoint}" }} }}
                registry.profiles.shared = {{ revision = "1", published = "{base}/c" }}
            """
            with LakeBroker(EAGER, head, env=env) as broker:
                created = [broker.control("create", name, "--schema", broker.id_schema(), "--profile", name) for name in ("direct", "proxied", "shared")]
                self.assertEqual(created, [True, True, False])
                proxy.fail("refuse")
                for name in "proxied", "direct":
                    broker.publish_to(name, 2)
                until(lambda: self.published(f"{base}/a", "direct") == [1, 2], "the rows were not published")
                until(lambda: broker.metrics("proxied")["streamcast_stream_table_failing"], "the profile's endpoint was not used")
                proxy.heal()
                until(lambda: self.published(f"{base}/b", "proxied") == [1, 2], "the rows were not published")
                broker.stop()
                written = [broker.log().encode(), *(path.read_bytes() for path in broker.root.rglob("*") if path.is_file())]
                self.assertFalse(any(keys["AWS_SECRET_ACCESS_KEY"].encode() in text for text in written))
