// Row frames.

import { parseJson } from "./json.js";

const COMMA = 0x2c, ZERO = 0x30;

/** A received row. */
export interface Message<Row = Record<string, unknown>> {
  /** The name of the row's stream. */
  stream: string;
  /** Null on a live-only stream. */
  offset: number | null;
  /** When the broker accepted the row, in microseconds since the Unix epoch. */
  timestamp: number;
  /** Integers beyond `Number.MAX_SAFE_INTEGER` are `bigint`s. */
  row: Row;
  /** The frame as received: `[offset, timestamp, row]`. */
  text: string;
}

/** Returns the safe integer whose digits start at `start` and end at a comma, or NaN if the text there is anything else. */
function integerAt(text: string, start: number): number {
  let value = 0;
  for (let at = start, code = text.charCodeAt(at); code !== COMMA; code = text.charCodeAt(++at)) {
    if (!(code >= ZERO && code <= ZERO + 9)) return NaN;
    value = value * 10 + (code - ZERO);
  }
  return value <= Number.MAX_SAFE_INTEGER ? value : NaN;
}

/** Parses the frame `[offset,timestamp,row]`. The two integers are read here, because `JSON.parse` is slow for long ones. */
export function parseMessage<Row>(stream: string, text: string): Message<Row> {
  const timestampStart = text.indexOf(",") + 1, offset = integerAt(text, 1), timestamp = integerAt(text, timestampStart);
  if (Number.isNaN(offset + timestamp) || !text.endsWith("]")) {
    const frame = parseJson(text);
    return { stream, offset: frame[0], timestamp: frame[1], row: frame[2], text };
  }
  return { stream, offset, timestamp, row: parseJson(text.slice(text.indexOf(",", timestampStart) + 1, -1)), text };
}
