"""Browser tests of the replication state on the console's overview."""

import json
import re
import tempfile
from pathlib import Path

from playwright.sync_api import expect

from console.browser import Page
from support import s3
from support.cluster import Cluster


class Replication(Page):
    @classmethod
    def setUpClass(cls):
        cls.open_browser()

    def test_an_unreplicated_broker_shows_no_role(self):
        self.start_broker("")
        with self.page() as page:
            expect(self.detail(page, "Uptime")).to_be_visible()
            expect(self.detail(page, "Role")).to_have_count(0)

    def test_each_node_shows_its_own_role_epoch_position_and_lag(self):
        directory, store = Path(self.enterContext(tempfile.TemporaryDirectory())), s3.shared()
        # The long takeover time keeps a stall of the machine from changing the roles.
        cluster = self.enterContext(Cluster("bucket", directory, store, streams="", replication="takeover_after_s = 60"))
        leader, follower, _ = cluster.nodes
        cluster.start(leader, follower)
        status = json.loads(leader.run("cluster", "status", "--json").stdout)
        for node, role in (leader, "leader"), (follower, "follower"):
            self.address = node.address
            with self.page(width=390) as page:
                expect(self.detail(page, "Role")).to_have_text(role)
                expect(self.detail(page, "Epoch")).to_have_text(str(status["epoch"]))
                expect(self.detail(page, "Replication lag")).to_have_text(re.compile(r"\d.*s$"))
                # Heartbeats advance the position.
                position = self.detail(page, "Position")
                expect(position).not_to_have_text(position.inner_text())
                self.assert_readable(page)
