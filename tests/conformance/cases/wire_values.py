"""Tests one set of values against every column type.

Nested values and integers beyond 64 bits have separate cases (quirk_q2).

See docs/reference/column-types.md.
"""

from harness import case, schema, stream

INTEGERS = [str(sign * 2**bits + near) for bits in (7, 15, 24, 31, 32, 53, 62) for sign in (1, -1) for near in (-1, 0, 1)]
INTEGERS += ["0", "-0", "1", "-1", "9007199254740994", str(2**63 - 1), str(-(2**63))]
DOUBLES = [
    "0.0", "-0.0", "1.0", "0e0", "-0E-10", "1e0", "1E+2", "1.5", "1e15", "1e16", "123456789012345678.0", "9007199254740993.0",
    "1.7976931348623157e308", "1.7976931348623158e308", "1.7976931348623159e308", "1e309", "-1E400", "5e-324",
    "2.4703282292062327e-324", "2.4703282292062328e-324", "2.2250738585072011e-308", "1e-400", "0e99999999999", "1e99999999999",
    "3.4028234663852886e38", "3.40282351e38", "3.4028235677973366e38", "3.4028236e38", "-3.4028235677973362e38",
    "1.401298464324817e-45", "7.006492321624085e-46", "7.006492321624086e-46", "16777217.0", "16777219.0", "33554431.5", "0.1",
    "0.000001", "0.00001234", "1e-00005", "0.1234567890123456789012345678901234567890e10", "10000000000000000000000.5", "2.675",
]
TEXTS = [
    '""', '" "', '"0"', '"true"', '"NaN"', '"\\u0000"', '"é"', '"\\u00e9"', '"\\ud83d\\ude00"', '"\\u2028\\u2029"', '"\\/"', '"\x7f"',
    '"\\ufffe\\uffff"',
]
BASE64 = [
    '"AAA="', '"AAAA"', '"AA=="', '"AB=="', '"AAB="', '"AA"', '"A=A="', '"=AAA"', '"===="', '"="', '"AA==="', '"AA=A"', '"AAA=="',
    '"AAAA="', '"AAAA=="', '"AAAA==="', '"AAAA===="', '"AAAA====="', '"AAA=AAAA"', '"AAAA\\n"', '"AAAA AAAA"', '"__--"', '"++//"',
]
BASE16 = [
    '"aa"', '"aA"', '"a"', '"aaa"', '"00"', '" 00"', '"00 "', '"0 0"', '"00  11"', '"00\\t11"', '"00\\n\\r11"', '"00\\u000b\\f11"',
    '"00\\u001c11"', '"00\\u008511"', '"00\\u00a011"', '"00\\u200911"', '"00:11"', '"0x00"', '"fg"', '"00_11"', '"+1"', '"\\uff11\\uff12"',
]
VALUES = [*INTEGERS, *DOUBLES, *TEXTS, *BASE64, *BASE16, "null", "true", "false"]

COLUMNS = {
    "boolean": {"type": "boolean"},
    "int32": {"type": "integer", "format": "int32"},
    "int64": {"type": "integer"},
    "int64_or_null": {"type": ["integer", "null"]},
    "float64": {"type": "number"},
    "float32": {"type": "number", "format": "float"},
    "string": {"type": "string"},
    "base16": {"type": "string", "contentEncoding": "base16"},
    "base64": {"type": "string", "contentEncoding": "base64"},
    "base16_of_two": {"type": "string", "contentEncoding": "base16", "format": "bytes2"},
    "base64_of_three": {"type": "string", "contentEncoding": "base64", "format": "bytes3"},
}
for _name, _column in COLUMNS.items():

    @case(_name, stream("r", schema(v=_column)))
    async def _(t):
        """Logs accepted values in their stored form, and rejected values on one line per error."""
        pub = await t.pub("r")
        for text in VALUES:
            pub.send(f'{{"v":{text}}}', log=False)
        replies = [await pub.reply() for _ in VALUES]
        taken = [text for text, reply in zip(VALUES, replies) if "ok" in reply]
        for error in ("rejected", "bad_frame"):
            t.log(f"{error}: " + " ".join(text for text, reply in zip(VALUES, replies) if reply.get("error") == error))
        rows = await (await t.sub("r", "?offset=1")).rows(len(taken))
        for text, row in zip(taken, rows):
            t.log(f"{text} -> {row.split(',', 2)[2][5:-2]}")
