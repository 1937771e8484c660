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
export interface BufferOptions {
    /** Limits on unconsumed rows; default 10,000 rows and 32 Mi characters. A snapshot is always buffered whole. */
    maxBufferedRows?: number;
    maxBufferedChars?: number;
}
/** Rows in order, and between them the actions that run once the consumer has handled all earlier rows. */
export declare class MessageQueue<Row> {
    #private;
    /** The number of buffered rows. */
    rows: number;
    constructor({ maxBufferedRows, maxBufferedChars }: BufferOptions);
    hasRoomFor(text: string): boolean;
    push(message: Message<Row>): void;
    defer(action: () => void): void;
    /** Runs the actions before the next row. */
    runActions(): void;
    /** Runs the actions before the next row, and removes that row. */
    take(): Message<Row> | undefined;
    clear(): void;
    /** Resolves with the next entry, or the next call of `wake`. */
    arrival(): Promise<void>;
    wake(): void;
}
