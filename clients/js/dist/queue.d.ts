import type { Message } from "./message.js";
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
