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
/** Parses the frame `[offset,timestamp,row]`. The two integers are read here, because `JSON.parse` is slow for long ones. */
export declare function parseMessage<Row>(stream: string, text: string): Message<Row>;
