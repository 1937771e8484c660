// JSON that keeps 64-bit integers exact.

/** Deeper values, which may be circular, take the slow path. */
const MAX_CHECKED_DEPTH = 4;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

/** Whether a parsed value has a number that may have been rounded. This is faster than a search of its text. */
function hasLargeNumber(value: any): boolean {
  if (typeof value === "number") return Math.abs(value) > Number.MAX_SAFE_INTEGER;
  if (typeof value !== "object" || value === null) return false;
  if (Array.isArray(value)) return value.some(hasLargeNumber);
  for (const key in value) if (hasLargeNumber(value[key])) return true;
  return false;
}

/** Like `JSON.parse`, but returns integers beyond `Number.MAX_SAFE_INTEGER` as exact `bigint`s. */
export function parseJson(text: string): any {
  const rounded = JSON.parse(text);
  if (!hasLargeNumber(rounded)) return rounded;
  // Parse again with the large integers quoted. They are the values whose type differs between the two results.
  const quote = (token: string) => (/^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${token}"` : token);
  const merge = (value: any, quoted: any): unknown => {
    if (typeof value === "number" && typeof quoted === "string") return BigInt(quoted);
    if (typeof value === "object" && value !== null) for (const key of Object.keys(value)) value[key] = merge(value[key], quoted[key]);
    return value;
  };
  return merge(rounded, JSON.parse(text.replace(STRING_OR_NUMBER, quote)));
}

/** Whether `JSON.stringify` is exact for `value`. It is several times faster without a replacer. */
function isOrdinary(value: any, depth: number): boolean {
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  if (typeof value !== "object" || value === null) return typeof value !== "bigint";
  if (depth === 0 || (value.toJSON !== undefined && !(value instanceof Date))) return false;
  if (Array.isArray(value)) return value.every((item) => isOrdinary(item, depth - 1));
  for (const key in value) if (!isOrdinary(value[key], depth - 1)) return false;
  return true;
}

/**
 * Like `JSON.stringify`, but writes `bigint`s as integers, and throws a `TypeError` for NaN and infinities instead of writing null.
 * A `number` beyond `Number.MAX_SAFE_INTEGER` gets an exponent, so that it is read as a double and not as a rounded integer.
 */
export function stringifyJson(value: unknown): string {
  if (isOrdinary(value, MAX_CHECKED_DEPTH)) return JSON.stringify(value);
  let marker = "";
  const text = JSON.stringify(value, (key, member) => {
    if (typeof member === "number" && !Number.isFinite(member)) throw new TypeError(`${key} is ${member}, which JSON cannot represent`);
    const isInexact = Number.isInteger(member) && !Number.isSafeInteger(member);
    if (typeof member !== "bigint" && !isInexact) return member;
    // The marker is random, so that no string in `value` can imitate it.
    marker ||= `bigint${Math.random().toString(36).slice(2)}${Math.random().toString(36).slice(2)}:`;
    return marker + (isInexact ? member.toExponential() : member);
  });
  return marker ? text.replace(new RegExp(`"${marker}([-+.e\\d]+)"`, "g"), "$1") : text;
}
