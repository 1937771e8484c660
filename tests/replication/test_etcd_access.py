"""Passwords, certificates, cluster ids and the quota of etcd."""

import json
import subprocess
import tempfile
import urllib.parse
from pathlib import Path

from replication.nodes import FAST_CHECKPOINTS, GroupCase, Load, Node
from support import etcd
from support.certificates import certificate

PASSWORD = "p@ss:w/rd-of-etcd"


def with_user(endpoints: list[str], user: str) -> list[str]:
    return [endpoint.replace("://", f"://{user}@") for endpoint in endpoints]


def findings(node: Node) -> list[dict]:
    return [check for check in json.loads(node.run("doctor", "--json").stdout)["checks"] if check["name"] == "etcd"]


class EtcdAccessTests(GroupCase):
    def member(self, endpoints: list[str], more: str = "") -> Node:
        return self.node("etcd", replication=f"endpoints = {endpoints}\n{FAST_CHECKPOINTS}\n{more}")

    async def assert_commits_and_trims(self, node: Node, load: Load) -> None:
        await load.connect(node)
        await load.publish()
        await node.wait_for_trim()
        self.assertEqual(node.ids(), load.acknowledged)

    async def test_a_node_logs_in_when_etcd_asks_and_again_when_its_token_is_void(self):
        cluster, load = self.enterContext(etcd.Cluster(size=1)), Load()
        node = self.member(with_user(cluster.endpoints, f"broker:{urllib.parse.quote(PASSWORD, safe='')}"))
        await node.start()
        cluster.require_login("broker", PASSWORD)
        await self.assert_commits_and_trims(node, load)
        cluster.members[0].kill()
        cluster.members[0].start(cluster.members)
        position = await node.metric("position")
        await node.wait_for("position", lambda now: now > position + 5)
        await node.wait_for_readiness(200)
        await self.assert_commits_and_trims(node, load)
        self.assertNotIn("rd-of-etcd", node.output() + node.tool("cluster", "status", "--json") + str(findings(node)))

    async def test_a_wrong_or_missing_password_fails_the_start(self):
        cluster = self.enterContext(etcd.Cluster(size=1))
        cluster.require_login("broker", PASSWORD)
        await self.assert_refused(self.member(cluster.endpoints), "replication_etcd_denied")
        await self.assert_refused(self.member(with_user(cluster.endpoints, "broker")), "needs a password")
        node = self.member(with_user(cluster.endpoints, "broker"), "etcd_password_file = 'password'")
        (node.home / "password").write_text("wrong\n")
        await self.assert_refused(node, "replication_etcd_denied")
        self.assertEqual([finding["level"] for finding in findings(node)], ["fail"])
        (node.home / "password").write_text(f"{PASSWORD}\n")
        await node.start()
        self.assertEqual([finding["level"] for finding in findings(node)], ["ok"])

    async def test_a_private_authority_and_a_client_certificate(self):
        home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        authority = certificate(home, "authority", is_authority=True)
        server, client = (certificate(home, name, signer=authority) for name in ("server", "client"))
        cluster = etcd.Cluster(size=1)
        cluster.members[0].require_tls(authority[0], server, client)
        self.enterContext(cluster)
        ca, identity = f"etcd_ca = '{authority[0]}'\n", f"etcd_cert = '{client[0]}'\netcd_key = '{client[1]}'\n"
        await self.assert_refused(self.member(cluster.endpoints, identity), "replication_etcd_denied")
        await self.assert_refused(self.member(cluster.endpoints, f"{ca}etcd_cert = '{client[0]}'"), "needs `etcd_key`")
        await self.assert_refused(self.member(cluster.endpoints, ca + identity.replace("client.key", "server.key")), "server.key")
        await self.assert_refused(self.member(["http://127.0.0.1:1"], ca), "needs https://")
        node = self.member(cluster.endpoints, ca + identity)
        await node.start()
        await self.assert_commits_and_trims(node, Load())
        await node.stop()

        cluster.require_login("broker", "password")
        endpoints = with_user(cluster.endpoints, "broker:password")
        await self.assert_refused(self.member(endpoints, ca + identity), "CommonName")
        request = ["openssl", "req", "-x509", "-key", client[1], "-subj", "/O=brokers", "-addext", "basicConstraints=CA:FALSE"]
        subprocess.run([*request, "-CA", authority[0], "-CAkey", authority[1], "-out", client[0]], check=True, capture_output=True)
        node = self.member(endpoints, ca + identity)
        await node.start()
        self.assertEqual([finding["level"] for finding in findings(node)], ["ok"])

    async def test_members_of_another_cluster_are_never_used(self):
        own, other = (self.enterContext(etcd.Cluster(size=1)) for _ in range(2))
        await self.assert_refused(self.member(own.endpoints + other.endpoints), "replication_etcd_cluster_mismatch")
        node, load = self.member(own.endpoints), Load()
        await node.start()
        await self.assert_commits_and_trims(node, load)
        await node.stop()
        await self.assert_refused(self.member(other.endpoints), "replication_etcd_cluster_mismatch")

        # A group of an earlier release has no record of its cluster.
        self.store.client().delete_object(Bucket="tables", Key=f"{self.key_prefix}/etcd-cluster")
        await self.assert_refused(self.member(other.endpoints), "does not hold the log")
        await node.start()
        await node.stop()

        node = self.member(other.endpoints + own.endpoints)
        await node.start()
        self.assertEqual([finding["level"] for finding in findings(node)], ["fail", "ok"])
        own.members[0].kill()
        await node.wait_for_readiness(503)
        self.assertIn("ignoring an etcd endpoint", node.output())
        own.heal()
        await node.wait_for_readiness(200)
        await self.assert_commits_and_trims(node, load)
        self.assertNotIn("kvs", other.range("streamcast/"))

    async def test_doctor_checks_the_quota_and_the_alarms(self):
        cluster = etcd.Cluster(size=1)
        cluster.members[0].settings["ETCD_QUOTA_BACKEND_BYTES"] = str(64 << 20)
        self.enterContext(cluster)
        node = self.member(cluster.endpoints, "max_log_bytes = '32MiB'")
        await node.start()
        await node.stop()
        (finding,) = findings(node)
        self.assertEqual(finding["level"], "fail")
        self.assertIn(f"at least {256 << 20}", finding["fix"])
        for before, after, level in ("32MiB", "16MiB", "warn"), ("16MiB", "8MiB", "ok"):
            node.config_path.write_text(node.config_path.read_text().replace(before, after))
            self.assertEqual(findings(node)[0]["level"], level)
        cluster.members[0].call("maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"}, etcd.TIMEOUT_S)
        self.assertIn("alarm:NOSPACE", findings(node)[0]["found"])
