// JSON that keeps 64-bit integers exact.

const MAY_HOLD_LARGE_INTEGER = /(?:^|[:,[])\s*-?(?:\d{17}|9\d{15})/;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

/** Like `JSON.parse`, but returns integers beyond `Number.MAX_SAFE_INTEGER` as exact `bigint`s. */
export function parseJson(text: string): any {
  const rounded = JSON.parse(text);
  if (!MAY_HOLD_LARGE_INTEGER.test(text)) return rounded;
  // Parse again with the large integers quoted. They are the values whose type differs between the two results.
  const quote = (token: string) => (/^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${token}"` : token);
  const merge = (value: any, quoted: any): unknown => {
    if (typeof value === "number" && typeof quoted === "string") return BigInt(quoted);
    if (typeof value === "object" && value !== null) for (const key of Object.keys(value)) value[key] = merge(value[key], quoted[key]);
    return value;
  };
  return merge(rounded, JSON.parse(text.replace(STRING_OR_NUMBER, quote)));
}

/**
 * Like `JSON.stringify`, but writes `bigint`s as integers, and throws a `TypeError` for NaN and infinities instead of writing null.
 * A `number` beyond `Number.MAX_SAFE_INTEGER` gets an exponent, so that it is read as a double and not as a rounded integer.
 */
export function stringifyJson(value: unknown): string {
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
