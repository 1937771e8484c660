"""Malformed Avro and Parquet files that would crash a parser or exhaust its memory."""

import json
import zlib

MARKER = b"0123456789abcdef"


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def long(number: int) -> bytes:
    return varint(2 * number)


def sized(content: bytes) -> bytes:
    return long(len(content)) + content


def container(keys: dict[bytes, bytes], blocks: list[tuple[int, bytes]]) -> bytes:
    head = b"Obj\x01" + long(len(keys)) + b"".join(sized(key) + sized(value) for key, value in keys.items()) + b"\0"
    return head + MARKER + b"".join(long(count) + sized(block) + MARKER for count, block in blocks)


def avro(kind, block: bytes = b"", count: int = 1, codec: bytes = b"null") -> bytes:
    """Returns an Avro file with Iceberg manifest metadata, whose records have one field of type `kind`."""
    schema = {"type": "record", "name": "r", "fields": [{"name": "f", "type": kind}]}
    table = {b"schema": b'{"type":"struct","schema-id":0,"fields":[]}', b"partition-spec": b"[]", b"format-version": b"2"}
    return container({b"avro.schema": json.dumps(schema).encode(), b"avro.codec": codec} | table, [(count, block)])


def hidden_count(field: dict, value: bytes) -> bytes:
    """The Avro library reads one byte past `value` for this `field`, and so decodes a huge array length that follows it."""
    fields = [{"name": "g"} | field, {"name": "h", "type": {"type": "array", "items": "long"}}]
    return avro({"type": "record", "name": "s", "fields": fields}, value + long(0) + long(1 << 29))


def avro_files() -> list[tuple[str, bytes]]:
    """Returns (expected error text, file content) pairs."""
    with_default = {"name": "g", "type": {"type": "array", "items": "long"}, "default": [1]}
    uuid = {"type": {"type": "fixed", "name": "x", "size": 16}, "logicalType": "uuid"}
    duration = {"type": {"type": "fixed", "name": "x", "size": 11}, "logicalType": "duration"}
    return [
        ("unexpected Avro schema", hidden_count(uuid, long(16) + bytes(15))),
        ("unexpected Avro schema", hidden_count({"type": duration}, bytes(11))),
        ("unexpected Avro schema", avro("r")),
        ("unexpected Avro schema", avro({"type": "record", "name": "s", "fields": [with_default]}, long(0))),
        ("truncated Avro data", avro({"type": "array", "items": "long"}, long(1 << 29))),
        ("truncated Avro data", avro({"type": "fixed", "name": "x", "size": 1 << 40})),
        ("decoding would take too much memory", avro({"type": "array", "items": "null"}, long(1 << 24) + long(0))),
        ("an Avro block is corrupt or too large", avro("long", zlib.compress(bytes(65 << 20), 1, wbits=-15), codec=b"deflate")),
    ]


def deflated(file: bytes) -> bytes:
    """Rewrites an Avro file written by the broker with deflate-compressed blocks."""
    at = 4

    def number() -> int:
        nonlocal at
        start, at = at, next(position for position in range(at, len(file)) if file[position] < 0x80) + 1
        return sum((byte & 0x7F) << 7 * position for position, byte in enumerate(file[start:at])) // 2

    def content() -> bytes:
        nonlocal at
        length = number()
        at += length
        return file[at - length : at]

    keys, blocks = {content(): content() for _ in range(number())}, []
    at += 1 + len(MARKER)
    while at < len(file):
        blocks.append((number(), zlib.compress(content(), wbits=-15)))
        at += len(MARKER)
    return container(keys | {b"avro.codec": b"deflate"}, blocks)


def parquet(count: int, elements: bytes) -> bytes:
    """Returns a Parquet file without rows whose footer declares `count` schema elements."""
    footer = b"\x15\x02\x19\xfc" + varint(count) + elements + b"\x16\x00\x19\x0c\x00"
    return b"PAR1" + footer + len(footer).to_bytes(4, "little") + b"PAR1"


def nested_parquet(depth: int) -> bytes:
    group, leaf = b"\x35\x00\x18\x02id\x15\x02\x00", b"\x15\x04\x25\x00\x18\x02id\x00"
    return parquet(depth + 1, group * depth + leaf)


def long_paths_parquet(name_bytes: int, leaves: int) -> bytes:
    """Returns a Parquet file with many columns in one group, whose long name is repeated in every column path."""
    root, leaf = b"\x48\x01r\x15\x02\x00", b"\x15\x04\x25\x00\x18\x02id\x00"
    group = b"\x35\x00\x18" + varint(name_bytes) + b"g" * name_bytes + b"\x15" + long(leaves) + b"\x00"
    return parquet(leaves + 2, root + group + leaf * leaves)


def parquet_files() -> list[bytes]:
    return [nested_parquet(100_000), parquet((1 << 31) - 1, b""), long_paths_parquet(100_000, 1_000)]
