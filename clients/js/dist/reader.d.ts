import type { CursorWriter } from "./cursor.js";
import type { EncodedSelection, Filter } from "./filter.js";
import type { BufferOptions, MessageQueue } from "./queue.js";
import type { ConnectionHandler, Greeting, Link } from "./socket.js";
/** An erasure, or the first half of an amendment. */
export interface Erasure {
    stream: string;
    /** The offset of the erasure's marker. */
    offset: number;
    /** In microseconds since the Unix epoch. The rows of an amendment follow, and have this timestamp. */
    timestamp: number;
    /** Half-open ranges of the erased offsets. */
    erased: [number, number][];
}
/** Give at most one of `offset`, `since`, `last` and `snapshot`. Without any, the subscription starts with the next new row. */
export interface ReadOptions extends BufferOptions {
    /** First offset to receive; 0 is the earliest available row. */
    offset?: number;
    /** A `Date`, an RFC 3339 time, or a duration before now such as `"5m"`. */
    since?: Date | string;
    /** Ends the iteration after all rows before this time. */
    until?: Date | string;
    /** Starts this many rows back. */
    last?: number;
    /** Starts with the latest row of each key. The stream needs a `key`. */
    snapshot?: "latest";
    /** A value that JSON cannot represent, such as `undefined`, a function or a `Map`, is a `TypeError`. */
    where?: Filter;
    /** Receives only these columns. */
    columns?: string[];
    /** Receives only the latest row per value of these columns, about once per `everyMs`. */
    conflate?: string[];
    everyMs?: number;
    /**
     * Starts at the broker's cursor of this name, if it exists, and stores the position there once a second and at the end.
     * A row counts as handled when the next one is requested. On a broker with a policy, this needs `authorization`.
     */
    cursor?: string;
    /** If false, only `commit` advances the cursor. */
    autoCommit?: boolean;
    /** Called by the iteration, once per stream, between its stored rows and its live ones. */
    onReplayEnd?: (end: {
        stream: string;
        endOffset: number | null;
    }) => void;
    /** Called by the iteration, in order with the rows. A relay refuses this option. */
    onErasure?: (erasure: Erasure) => void;
}
/** What a reader needs from its subscription. */
export interface ReaderContext<Row> {
    options: ReadOptions;
    queue: MessageQueue<Row>;
    cursor: CursorWriter | undefined;
    /** Whether the broker is asked for the position, from which a quiet filter resumes. */
    wantsPosition: boolean;
    /** Set if a pattern has matched the stream, from the start or only later. */
    match?: "initial" | "later";
    open(handler: ConnectionHandler): Link;
    greeted(greeting: Greeting): void;
    closed(error: unknown): void;
}
/** Puts the rows of one stream into a queue, once each and in order. */
export declare class StreamReader<Row> {
    #private;
    /** The filter as JSON text, with all acknowledged changes. */
    where: string | undefined;
    constructor({ stream, where, columns }: EncodedSelection, context: ReaderContext<Row>);
    /** Whether further rows are expected. */
    get isActive(): boolean;
    close(): void;
    /** Stops reading a stream that has left its pattern. */
    leave(): void;
    /** Continues after `leave`, with the pattern's current filter. */
    rejoin(where: string | undefined): void;
    /** Requests a change after the last one has settled. Returns its offset, or undefined if the stream has ended. */
    change(text: string): Promise<number | null | undefined>;
}
