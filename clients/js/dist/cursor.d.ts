import type { HttpApi } from "./http.js";
/** A position that the broker stores under a name. */
export interface NamedCursor {
    name: string;
    /** The offset at which the consumer resumes. */
    offset: number;
    /** The number of offsets that the consumer has yet to read. */
    lag: number;
}
/** With `streamId`, the broker refuses the position if the stream was recreated. */
interface CursorPosition {
    offset: number;
    streamId?: string | null | undefined;
}
/** Requests the list of a stream's cursors, or with `name`, one of them. */
export declare function requestCursors(api: HttpApi, method: string, stream: string, name?: string, position?: CursorPosition): Promise<NamedCursor[]>;
/** Keeps the cursor of one stream up to date. */
export declare class CursorWriter {
    #private;
    /** The id of the stream whose rows the consumer has read. */
    streamId: string | null | undefined;
    /** `onError` gets the failures in the background that cannot be retried. */
    constructor(api: HttpApi, stream: string, name: string, isAutomatic: boolean, onError: (error: unknown) => void);
    /** Returns the stored offset, if there is one. A live-only stream has none. */
    load(): Promise<number | undefined>;
    /** Stores the first position at once, so that a consumer that fails on its first row does not restart at a later "now". */
    begin(offset: number): void;
    /** Records that the consumer has handled all rows below `offset`. */
    reach(offset: number): void;
    /** Stores the consumer's position. */
    commit(): Promise<void>;
    /** Makes a last attempt to store the committed position. */
    stop(): Promise<void>;
}
export {};
