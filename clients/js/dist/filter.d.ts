/** A filter such as `{ symbol: ["A", "B"], price: { gte: 10 } }`, or its JSON text. */
export type Filter = Record<string, unknown> | string;
/** A stream's name, a pattern (a prefix followed by `*`), or either with its own filter and columns. */
export type StreamSelection = string | {
    stream: string;
    where?: Filter;
    columns?: string[];
};
/** A change of the values that `where` lists for one column, such as `{ add: { symbol: ["C"] } }`. Removals apply first. */
export interface KeyChange {
    add?: Record<string, readonly unknown[]>;
    remove?: Record<string, readonly unknown[]>;
    /** Whether the added keys start with their latest rows. The stream needs a `key`. A merged replay does not support this. */
    snapshot?: boolean;
    /** Limits the change to one of the selected names or patterns. */
    stream?: string;
}
/** A selection whose filter is JSON text. */
export interface EncodedSelection {
    stream: string;
    where: string | undefined;
    columns: string[] | undefined;
}
/** Returns the JSON text of a filter. Throws a `TypeError` if it has `undefined`, a function, a `Map` or the like. */
export declare function encodeFilter(where: Filter | undefined): string | undefined;
/** Gives each selection its filter and columns, which default to those of `options`. */
export declare function encodeSelections(streams: StreamSelection | readonly StreamSelection[], options: {
    where?: Filter;
    columns?: string[];
}): EncodedSelection[];
/** Returns the JSON text of a change to the streams of `selections`. */
export declare function encodeChange({ add, remove, snapshot, stream }: KeyChange, selections: EncodedSelection[]): string;
/** Applies an encoded change to a filter that the broker does not have yet. */
export declare function applyChange(where: string | undefined, change: string): string;
