"""Schemas in the OpenAPI document, as client generators and validators interpret them."""

import json

from support.broker import A, AsyncTestCase, Broker, http, stream

#: Upper bound of `transport_max_bytes`.
LARGEST_FRAME = 1 << 27
ARROW = "application/vnd.apache.arrow.stream"


def objects(part, pointer: str = "#"):
    """Yields the JSON pointer and value of every object in a document."""
    if isinstance(part, dict):
        yield pointer, part
    if isinstance(part, (dict, list)):
        for key, inner in part.items() if isinstance(part, dict) else enumerate(part):
            yield from objects(inner, f"{pointer}/{key}")


class OpenApiSchemas(AsyncTestCase):
    maxDiff = None

    async def test_schemas_match_the_brokers_behaviour(self):
        async with Broker(stream("t", A), transport_max_bytes=LARGEST_FRAME) as broker:
            document = json.loads((await http(broker.port, "GET", "/openapi.json")).text)
            with self.subTest("free-form objects are marked as such, or TypeScript generators type them as empty"):
                silent = [
                    pointer for pointer, shape in objects(document)
                    if shape.get("type") == "object" and not shape.keys() & {"properties", "additionalProperties"}
                ]
                self.assertEqual(silent, [])
            with self.subTest("max_message_bytes can be as large as the transport limit"):
                [bound] = [shape for pointer, shape in objects(document) if pointer.endswith("/max_message_bytes")]
                self.assertGreaterEqual(bound.get("maximum", LARGEST_FRAME), LARGEST_FRAME)
            read = document["paths"]["/v1/streams/{stream}/entries"]["get"]["responses"]["200"]
            with self.subTest("record batches are bytes, not a list of numbers"):
                shape = read["content"][ARROW]["schema"]
                shape = dict(objects(document)).get(shape.get("$ref"), shape)
                self.assertEqual((shape["type"], shape.get("format")), ("string", "binary"))
            with self.subTest("the continuation field for record batches is documented"):
                self.assertIn("Streamcast-Cursor", read.get("headers", {}))
