"""Schemas, nested rows and filters generated randomly from fixed seeds.

See docs/reference/column-types.md.
"""

import asyncio
import json
import random
from urllib.parse import quote, quote_plus

from harness import case, schema, stream

# -- valid and invalid schemas ------------------------------------------------------

TYPES = ["boolean", "integer", "number", "string"]
FORMATS = ["int32", "int64", "float", "double", "bytes4", "bytes", "bytes0", "bytes04", "bytes4 ", "uuid", "date-time", "", None, 1]
NAMES = ["a", "b", "c", "A", "é", "a b", "x.y"]


def unions(dice, kind):
    return dice.choice([kind] * 8 + [[kind, "null"]] * 4 + [["null", kind], [kind], [kind, kind], ["null"], [], [kind, None], [[kind]]])


def any_column(dice, depth):
    """Generates a column definition that may be invalid."""
    kind = dice.choice(TYPES * 3 + ["object", "array"] * (4 * min(depth, 1)) + ["any"])
    spec = {"type": unions(dice, kind)}
    if dice.random() < 0.2:
        spec["format"] = dice.choice(FORMATS)
    if dice.random() < (0.4 if kind == "string" else 0.05):
        spec["contentEncoding"] = dice.choice(["base16", "base64"] * 3 + ["base32", "", None])
    if kind == "array" or dice.random() < 0.03:
        spec["items"] = any_column(dice, depth - 1)
    if kind == "object" or dice.random() < 0.03:
        spec |= any_fields(dice, depth - 1) if dice.random() < 0.6 else {"additionalProperties": any_column(dice, depth - 1)}
    if dice.random() < 0.1:
        spec[dice.choice(["title", "minimum", "enum", "default", "$ref"])] = dice.choice([1, "x", None])
    return spec


def any_fields(dice, depth):
    columns = {name: any_column(dice, max(depth, 0)) for name in dice.sample(NAMES, dice.randint(1, 3))}
    required = [name for name, spec in columns.items() if "null" not in spec["type"] or dice.random() < 0.2]
    if required and dice.random() < 0.05:
        required.pop()
    return {"properties": columns, "required": required}


@case("schemas", start=False)
async def _(t):
    """Compiles 300 random schemas in one process."""
    schemas = [{"type": "object"} | any_fields(random.Random(seed), seed % 3) for seed in range(300)]
    path = t.scratch / "schemas.json"
    path.write_text(json.dumps(schemas))
    forms = json.loads(t.adapter.call("schema", "--source", str(path)))
    t.log("refused: " + " ".join(str(seed) for seed, form in enumerate(forms) if form is None))
    for seed, form in enumerate(forms):
        if form is not None:
            t.log(f"{seed}: {json.dumps(form, ensure_ascii=False, separators=(',', ':'))}")


# -- nested rows --------------------------------------------------------------------

LEAVES = {
    "boolean": ({"type": "boolean"}, ["true", "false"]),
    "int32": ({"type": "integer", "format": "int32"}, ["0", "-2147483648", "2147483647"]),
    "int64": ({"type": "integer"}, ["-0", "-9223372036854775808", "9223372036854775807"]),
    "float64": ({"type": "number"}, ["0", "-1.5", "1e-7", "-0.0", "-0", "1e16", "123456789.125"]),
    "float32": ({"type": "number", "format": "float"}, ["0.1", "16777216", "3.0e38", "1e-46"]),
    "string": ({"type": "string"}, ['""', '"\\u0000"', '"é\\u2028"', '"\\"\\\\"', '"a\\nb"']),
    "base16": ({"type": "string", "contentEncoding": "base16"}, ['""', '"AaBb"', '"0f 0F"']),
    "base64": ({"type": "string", "contentEncoding": "base64"}, ['""', '"AR=="', '"+/+/"', '"AQI="']),
}
WILD = [
    "null", "true", "0", "1.0", "1.5", "2147483648", "16777217", "1e39", '""', '"a"', '"00ff"', "[]", "{}", "[null]", "[1]", '{"a":1}',
    '{"":null}', "[[]]", "[{}]",
]


def column(dice, depth, within_null=False):
    """Returns a valid column and a generator of values for it, some of them invalid.

    All fields of a nullable struct are nullable, because the reference server cannot replay the null otherwise.
    """
    kind = dice.choice(["struct", "map", "list"] if depth else list(LEAVES))
    nullable = within_null or dice.random() < 0.4
    if kind == "struct":
        fields = {name: column(dice, depth - 1, nullable) for name in dice.sample(NAMES, dice.randint(1, 3))}
        spec = schema(**{name: made[0] for name, made in fields.items()})

        def write(wild):
            found = [f"{json.dumps(name)}:{made[1](wild)}" for name, made in fields.items() if dice.random() > 0.1]
            return "{" + ",".join(dice.sample(found, len(found))) + "}"
    elif kind in ("map", "list"):
        inner, value = column(dice, depth - 1)
        spec = {"type": "object", "additionalProperties": inner} if kind == "map" else {"type": "array", "items": inner}

        def write(wild):
            values = [value(wild) for _ in range(dice.randint(0, 2))]
            if kind == "list":
                return "[" + ",".join(values) + "]"
            return "{" + ",".join(f"{key}:{text}" for key, text in zip(dice.sample(['"b"', '"é"', '""', '"\\u0001"'], 2), values)) + "}"
    else:
        spec, texts = LEAVES[kind]

        def write(_):
            return dice.choice(texts)

    def any_value(wild):
        if dice.random() < wild:
            return dice.choice(WILD)
        return "null" if nullable and dice.random() < 0.25 else write(wild)

    return spec | ({"type": [spec["type"], "null"]} if nullable else {}), any_value


for _seed in range(8):
    _dice = random.Random(_seed)
    _spec, _value = column(_dice, 1 + _seed % 3)
    _frames = [f'{{"v":{_value(_dice.choice([0, 0, 0.1]))}}}' for _ in range(40)]

    @case(f"nested/{_seed}", stream("r", schema(v=_spec)))
    async def _(t, frames=_frames):
        await t.sub("r", log=True, with_schema=True)
        pub = await t.pub("r")
        for text in frames:
            pub.send(text, log=False)
        replies = [await pub.reply() for _ in frames]
        again = await t.sub("r", "?offset=1")
        for text, reply in zip(frames, replies):
            stored = (await again.rows(1))[0].split(",", 2)[2][:-1] if "ok" in reply else reply["error"]
            t.log(f"{text} -> {stored}")


# -- filters ------------------------------------------------------------------------

KEPT = {
    "b": ({"type": ["boolean", "null"]}, ["true", "false", "null"]),
    "i": ({"type": ["integer", "null"]}, ["0", "1", "-1", "9007199254740993", "9007199254740992", "9223372036854775807", "null"]),
    "f": ({"type": ["number", "null"]}, ["0.0", "-0.0", "1.0", "1.5", "9007199254740992.0", "9.223372036854775807e18", "0.1", "null"]),
    "s": ({"type": ["string", "null"]}, ['""', '"a"', '"A"', '"é"', '"e\\u0301"', '"1"', '"\\u0000"', '"a b+c&d=e%20"', "null"]),
    "h": ({"type": ["string", "null"], "contentEncoding": "base16"}, ['""', '"00"', '"00ff"', '"61"', "null"]),
    "m": ({"type": ["string", "null"], "contentEncoding": "base64"}, ['""', '"AA=="', '"YQ=="', '"/+8="', "null"]),
}
ASKED = [
    "null", "true", "false", "0", "1", "-0.0", "1.0", "1.5", "1e0", "9007199254740992", "9007199254740993", "9007199254740992.0",
    "9223372036854775808", "10000000000000000000000", '""', '"a"', '"é"', '"1"', '"00FF"', '" 00 ff "', '"61"', '"AB=="', '"YQ=="', "{}", "[]",
    "NaN", '"AA==="', '"AAAA="', '"AAAA==="',
]


def any_filter(dice):
    def value(name):
        return dice.choice(KEPT[name][1] if dice.random() < 0.6 else ASKED)

    def term(name):
        return value(name) if dice.random() < 0.6 else "[" + ",".join(value(name) for _ in range(dice.randint(1, 4))) + "]"

    return "{" + ",".join(f'"{name}":{term(name)}' for name in dice.sample(list(KEPT), dice.choice([1, 1, 1, 2, 3]))) + "}"


for _seed in range(3):
    _dice = random.Random(_seed)
    _rows = ["{" + f'"k":{k}' + "".join(f',"{name}":{_dice.choice(texts)}' for name, (_, texts) in KEPT.items()) + "}" for k in range(1, 31)]
    _filters = [any_filter(_dice) for _ in range(50)]

    @case(f"filters/{_seed}", stream("r", schema(k={"type": "integer"}, **{name: spec for name, (spec, _) in KEPT.items()})))
    async def _(t, rows=_rows, filters=_filters):
        """Logs the keys of the rows that each filter matches, live and replayed."""
        live = [await t.open("r", f"?where={quote(text)}") for text in filters]
        greetings = [await peer.next() for peer in live]
        await t.publish("r", "[" + ",".join(rows) + "]")

        async def keys(peer):
            return [json.loads(text)[2]["k"] for text in (await peer.arrivals())[0]]

        async def both(text, peer, greeting):
            if greeting.kind != "text":
                return t.line(greeting), None
            replay = await t.sub("r", f"?offset=1&where={quote_plus(text)}")
            return await asyncio.gather(keys(replay), keys(peer))

        found = await asyncio.gather(*(both(*one) for one in zip(filters, live, greetings)))
        for text, (replayed, passed) in zip(filters, found):
            t.log(f"{text} -> {replayed}")
            if passed is not None:
                t.eq(passed, replayed, f"live and replayed rows of {text}")
