/** Like `JSON.parse`, but returns integers beyond `Number.MAX_SAFE_INTEGER` as exact `bigint`s. */
export declare function parseJson(text: string): any;
/**
 * Like `JSON.stringify`, but writes `bigint`s as integers, and throws a `TypeError` for NaN and infinities instead of writing null.
 * A `number` beyond `Number.MAX_SAFE_INTEGER` gets an exponent, so that it is read as a double and not as a rounded integer.
 */
export declare function stringifyJson(value: unknown): string;
