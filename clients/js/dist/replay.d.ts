import { type RetryOptions } from "./backoff.js";
import { type Filter, type KeyChange, type StreamSelection } from "./filter.js";
import { type Authorization } from "./http.js";
import { type Message } from "./message.js";
export interface ReplayOptions extends RetryOptions {
    /** The range of event times. Each is a `Date`, an RFC 3339 time, or a duration before now such as `"5m"`. */
    since?: Date | string;
    until?: Date | string;
    /** The filter and the columns of the streams that have none of their own. */
    where?: Filter;
    columns?: string[];
    /** Starts after the row with this {@link MergedReplay.cursor}. */
    after?: string;
    /** Delivers the rows at this multiple of their recorded pace, instead of at full speed. */
    speed?: number;
    authorization?: Authorization;
    /** Ends the replay. The iteration throws the signal's reason. */
    signal?: AbortSignal;
}
/**
 * The rows that were stored when the replay began, for one `for await` loop. Rows with equal times are ordered by stream name,
 * then by offset. An interruption is resumed without a gap or a duplicate. The messages are those of a subscription.
 */
export declare class MergedReplay<Row = Record<string, unknown>> implements AsyncIterable<Message<Row>> {
    #private;
    constructor(url: string | URL, streams: StreamSelection | readonly StreamSelection[], options?: ReplayOptions);
    /** The place of the last delivered row, for the option `after`. */
    get cursor(): string | undefined;
    [Symbol.asyncIterator](): AsyncIterator<Message<Row>, void>;
    /** Changes the keys from the next row on. After a refusal, the replay continues as before. */
    change(change: KeyChange): Promise<void>;
    /** Ends the iteration. */
    close(): void;
}
/** Replays streams or patterns of the broker at `url`, such as `ws://127.0.0.1:8765`. It starts with the iteration. */
export declare function replay<Row = Record<string, unknown>>(url: string | URL, streams: StreamSelection | readonly StreamSelection[], options?: ReplayOptions): MergedReplay<Row>;
