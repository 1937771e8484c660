// The encoding of `since` and `until`.

export const timeParameter = (time: Date | string | undefined): string | undefined => (time instanceof Date ? time.toISOString() : time);

/** Formats microseconds since the Unix epoch as RFC 3339. */
function formatMicros(micros: number | bigint): string {
  const fraction = ((BigInt(micros) % 1000n) + 1000n) % 1000n;
  return new Date(Number((BigInt(micros) - fraction) / 1000n)).toISOString().replace("Z", `${String(fraction).padStart(3, "0")}Z`);
}

/** Replaces a relative time, which would move with each reconnect, by the one in the greeting. */
export function pinnedTime(time: Date | string | undefined, micros: number | bigint | undefined): string | undefined {
  const text = timeParameter(time);
  return micros === undefined || text?.includes(":") ? text : formatMicros(micros);
}
