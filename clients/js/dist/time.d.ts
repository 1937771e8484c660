export declare const timeParameter: (time: Date | string | undefined) => string | undefined;
/** Replaces a relative time, which would move with each reconnect, by the one in the greeting. */
export declare function pinnedTime(time: Date | string | undefined, micros: number | bigint | undefined): string | undefined;
