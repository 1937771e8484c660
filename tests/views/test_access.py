"""Creating a view, and reading the cause of its failure, require the grant to read its sources."""

import base64

from views.view_api import ViewBroker

GRANTS = {
    "owner": '"data.*" = "*", "control.*" = "*"',
    "desk": '"data.read" = ["desk_*", "t"], "control.mutate" = "desk_*"',
    "guest": '"data.read" = "desk_*"',
}


def act_as(broker: ViewBroker, name: str) -> ViewBroker:
    broker.headers = {"Authorization": "Basic " + base64.b64encode(f"{name}:pw".encode()).decode()}
    return broker


def test_sources_and_failures_need_the_grant_to_read():
    broker = act_as(ViewBroker(head='auth.policy = "policy.toml"'), "owner")
    password = broker.output("keys", "password", given=b"pw").decode().strip()
    principals = (f'[[principal]]\nname = "{name}"\npassword = "{password}"\ngrants = {{ {grants} }}\n' for name, grants in GRANTS.items())
    (broker.home / "policy.toml").write_text("".join(principals))
    with broker:
        act_as(broker, "desk")
        denied, absent = (broker.try_view("desk_v", f"SELECT * FROM {name}") for name in ("trades", "absent"))
        assert denied.status == 400 and denied.body.replace(b"trades", b"absent") == absent.body
        assert broker.try_view("other", "SELECT id FROM t").status == 403
        broker.create_view("desk_v", "SELECT date_bin('1 hour', streamcast_ts) AS time, sum(CAST(note AS INT)) AS total FROM t GROUP BY 1")
        assert act_as(broker, "guest").request("GET", "/v1/streams/desk_v/forming").status == 200

        act_as(broker, "owner").add("t", {"id": 1, "note": "private"})
        assert "private" in act_as(broker, "desk").failure("desk_v")
        assert act_as(broker, "guest").failure("desk_v") is None
        assert "private" not in broker.log()
