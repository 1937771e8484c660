"""Filters and erasures reach the columns that a migration dropped or renamed in case."""

import json

import pyarrow

from subscriptions.range_case import RangeTestCase, offsets, take, take_until_closed

ID, TEXT = {"id": {"type": "integer"}}, {"type": ["string", "null"]}


def binary(encoding: str) -> dict:
    return TEXT | {"contentEncoding": encoding}


class EarlierColumnTests(RangeTestCase):
    def setUp(self):
        self.serve()

    def add(self, *rows: dict, name: str = "t") -> None:
        self.assertEqual(self.api.insert(name, list(rows)).status, 200)

    def matching(self, name: str = "t", **where) -> list[int]:
        """Returns the offsets that a replay finds, after comparing them with an HTTP read."""
        query = {"offset": 0, "until": "now", "where": json.dumps(where)}
        frames, _ = take_until_closed(self.subscribe(name, **query)[0])
        self.assertEqual(self.download(name, **query), frames)
        return offsets(frames)

    def test_dropped_column_is_null_in_later_rows(self):
        self.insert("ann", "bob")
        self.migrate({"size": TEXT} | ID)
        self.add({"id": 7, "size": "ann"})
        self.assertEqual([self.matching(note="ann"), self.matching(note={"prefix": "b"}), self.matching(note=None)], [[1], [2], [3]])
        by_value, by_null = (self.subscribe(where=json.dumps({"note": note}))[0] for note in ("ann", None))
        self.add({"id": 8, "size": "ann"})
        self.assertEqual(offsets(take(by_null, 1)), [4])
        self.assertRaises(TimeoutError, by_value.recv, 0.2)
        self.assertEqual(self.api.erase("t", where={"note": "ann"}).json["erased"], 1)
        self.assertEqual(offsets(self.download()), [2, 3, 4])
        self.assertEqual(self.api.erase("t", where={"absent": None}).code, (400, "invalid_where"))

    def test_dropped_binary_column_has_its_last_encoding_in_every_log(self):
        for name, encoding, value in ("Hash", "base16", "deadbeef"), ("hash", "base64", "3q2+7w=="):
            self.migrate(ID | {name: binary(encoding)})
            self.add({"id": 1, name: value}, {"id": 2})
        self.migrate(ID)
        self.assertEqual(self.matching(hash="3q2+7w=="), [1, 3])
        self.assertEqual(self.api.erase("t", where={"hash": "3q2+7w=="}).json["erased"], 2)

    def test_rows_from_before_the_first_schema_are_found_by_any_field(self):
        self.api.create("free")
        self.add({"id": 1, "user": {"email": "ann"}}, {"id": 2, "user": {"email": "bob"}}, name="free")
        self.migrate(ID, name="free")
        self.add({"id": 3}, name="free")
        self.assertEqual(self.matching("free", **{"user.email": "ann"}), [1])
        self.assertEqual(self.api.erase("free", where={"user.email": "ann"}).json["erased"], 1)
        self.assertEqual(offsets(self.download("free")), [2, 3])

    def test_column_renamed_in_case_is_one_column(self):
        self.insert("ES", "NQ")
        self.migrate(ID | {"Note": TEXT})
        self.add({"id": 7, "Note": "ES"})
        self.assertEqual([self.matching(Note="ES"), self.matching(note="ES")], [[1, 3], [1, 3]])
        self.assertEqual([frame[2] for frame in self.download(columns="Note")], [{"Note": note} for note in ("ES", "NQ", "ES")])
        for query in {}, {"limit": 10}:
            table = pyarrow.ipc.open_stream(self.api.read("t", format="arrow", **query).body).read_all()
            self.assertEqual(table["Note"].to_pylist(), ["ES", "NQ", "ES"])
        self.assertEqual(self.refusal(where='{"note":"ES","Note":"NQ"}')[0], 4400)
        self.assertEqual(self.api.call("PATCH", "/v1/streams/t", {"key": ["Note"]}).status, 200)
        self.assertEqual([frame[::2] for frame in self.download(snapshot="latest")], [[2, {"id": 1, "Note": "NQ"}], [3, {"id": 7, "Note": "ES"}]])
        self.assertEqual(self.api.erase("t", where={"note": "ES"}).json["erased"], 2)
