// Builds a row that satisfies a canonical schema and its constraints, for the publish form and the snippets.

/** @typedef {Record<string, any>} ValueSchema A JSON Schema whose numbers may be `JSON.rawJSON` objects. */

/** Numbers are compared as integers in units of 10^-EXACT_DIGITS, which holds every double and decimal exactly enough. */
const EXACT_DIGITS = 400, EXACT_ONE = 10n ** BigInt(EXACT_DIGITS);
/** Limit on the characters of an example string and on the items of an example list or map. */
const MAX_EXAMPLE_LENGTH = 4096;
const EXAMPLE_CHARACTERS = [..."abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ1234567890-_.:/@+ !#$%&'()*,;<=>?[]^{|}~\"\\éαя中"];
/** @type {Record<string, string>} */
const EXAMPLE_BY_FORMAT = {
  "date": "2025-01-01", "date-time": "2025-01-01T00:00:00Z", "epoch-s": "1735689600", "epoch-ms": "1735689600e3", "epoch-us": "1735689600e6", "epoch-ns": "1735689600e9",
};
/** @type {(text: string) => unknown} */
const rawNumber = /** @type {any} */ (JSON).rawJSON;

/**
 * Converts a number, a decimal string or a raw JSON number. Returns undefined for anything else.
 * @param {any} value
 */
function exactNumber(value) {
  const [, whole, fraction = "", exponent = "0"] = /^(-?\d+)(?:\.(\d+))?(?:e([+-]?\d{1,3}))?$/i.exec(value?.rawJSON ?? value) ?? [];
  if (whole === undefined) return undefined;
  const shift = EXACT_DIGITS + Number(exponent) - fraction.length, digits = BigInt(whole + fraction);
  return shift < 0 ? digits / 10n ** BigInt(-shift) : digits * 10n ** BigInt(shift);
}

/** @param {bigint} exact */
function exactNumberText(exact) {
  const digits = String(exact < 0n ? -exact : exact).padStart(EXACT_DIGITS + 1, "0");
  return `${exact < 0n ? "-" : ""}${digits.slice(0, -EXACT_DIGITS)}.${digits.slice(-EXACT_DIGITS)}`.replace(/\.?0*$/, "");
}

/**
 * Returns the JSON type that is not null, or "decimal".
 * @param {ValueSchema} spec
 * @returns {string}
 */
const valueKind = (spec) => (spec.format?.startsWith("decimal") ? "decimal" : [spec.type ?? "string"].flat().find((name) => name !== "null"));

/** @type {Record<string, string>} */
const NAMED_CLASSES = { alpha: "A-Za-z", alnum: "A-Za-z0-9", digit: "0-9", lower: "a-z", upper: "A-Z", xdigit: "0-9A-Fa-f", word: "\\w", space: "\\s" };

/**
 * Rewrites classes such as `[:alpha:]`, which JavaScript lacks.
 * @param {string} pattern
 */
const withoutNamedClasses = (pattern) => pattern.replace(/\[:(\w+):\]/g, (whole, name) => NAMED_CLASSES[name] ?? whole);

/**
 * Tests a string, and assumes a match if only the broker understands the pattern.
 * @param {string} pattern
 * @param {string} text
 */
function matchesPattern(pattern, text) {
  const [, flags = "", source] = /^(?:\(\?([ims]+)\))?(.*)$/s.exec(withoutNamedClasses(pattern)) ?? [];
  for (const mode of ["u", ""]) {
    try { return new RegExp(source, flags + mode).test(text); } catch { /* Unicode mode refuses needless escapes */ }
  }
  return true;
}

/**
 * Whether a value of the right type has the fields of `spec` and satisfies its constraints.
 * @param {ValueSchema} spec
 * @param {any} value
 * @returns {boolean}
 */
export function satisfiesSchema(spec, value) {
  if (value === null || value === undefined) return [spec.type].flat().includes("null");
  const kind = valueKind(spec), number = ["integer", "number", "decimal"].includes(kind) ? exactNumber(value) : undefined;
  /** @type {(allowed: unknown) => boolean} */
  const equals = (allowed) => (number === undefined ? allowed === value : exactNumber(allowed) === number);
  if (spec.enum && !spec.enum.some(equals)) return false;
  /** @type {(length: number, keyword: string) => boolean} */
  const hasLength = (length, keyword) => !(length < spec[`min${keyword}`] || length > spec[`max${keyword}`]);
  if (number !== undefined) {
    /** @type {(keyword: string, test: (limit: bigint) => boolean) => boolean} */
    const holds = (keyword, test) => { const limit = exactNumber(spec[keyword]); return limit === undefined || test(limit); };
    return holds("minimum", (limit) => number >= limit) && holds("exclusiveMinimum", (limit) => number > limit)
      && holds("maximum", (limit) => number <= limit) && holds("exclusiveMaximum", (limit) => number < limit)
      && holds("multipleOf", (step) => step === 0n || number % step === 0n);
  }
  if (kind === "string") return hasLength([...String(value)].length, "Length") && matchesPattern(spec.pattern ?? "", value);
  if (kind === "array") {
    const items = Object.values(value), isUnique = !spec.uniqueItems || new Set(items.map((item) => JSON.stringify(item))).size === items.length;
    return isUnique && hasLength(items.length, "Items") && items.every((item) => satisfiesSchema(spec.items ?? {}, item));
  }
  if (kind !== "object") return true;
  const names = Object.keys(value);
  if (!spec.properties) return hasLength(names.length, "Properties") && names.every((name) => satisfiesSchema(spec.additionalProperties ?? {}, value[name]));
  return names.every((name) => Object.hasOwn(spec.properties, name))
    && Object.entries(spec.properties).every(([name, field]) => satisfiesSchema(field, value[name]));
}

/**
 * Yields numbers near a typical value and near the bounds, the roundest first.
 * @param {ValueSchema} spec
 */
function* numberCandidates(spec) {
  const kind = valueKind(spec), [, precision, scale] = (/^decimal\((\d+),(\d+)\)$/.exec(spec.format) ?? []).map(Number);
  const fractionDigits = kind === "integer" ? 0 : scale ?? 18, unit = EXACT_ONE / 10n ** BigInt(fractionDigits);
  const multiple = exactNumber(spec.multipleOf);
  const steps = multiple ? [multiple] : Array.from({ length: fractionDigits + 1 }, (_, digits) => EXACT_ONE / 10n ** BigInt(digits));
  const bounds = [spec.minimum, spec.exclusiveMinimum, spec.maximum, spec.exclusiveMaximum].flatMap((bound) => exactNumber(bound) ?? []);
  const typical = exactNumber(EXAMPLE_BY_FORMAT[spec.format] ?? (kind === "integer" ? 1 : 1.5)) ?? 0n;
  // Rounding can move a float across a bound, so its candidates start well inside the range.
  const inside = kind === "number" && bounds.length ? [(bounds[0] + bounds[bounds.length - 1]) / (bounds.length > 1 ? 2n : 1n), bounds[0] / 2n].filter(Boolean) : [];
  /** @type {(step: bigint) => bigint[]} */
  const multiplesOf = (step) => [typical, ...bounds].flatMap((near) =>
    Array.from({ length: 64 }, (_, index) => (near / step + BigInt(index % 2 ? (index + 1) / 2 : -index / 2)) * step));
  for (const number of [0n, ...steps].values().flatMap((step) => (step ? multiplesOf(step) : [typical, ...inside]))) {
    const text = exactNumberText(number), magnitude = number < 0n ? -number : number;
    if (kind === "number") yield magnitude > 2n ** 24n * EXACT_ONE ? rawNumber(Number(text).toExponential()) : Number(text);
    else if (number % unit !== 0n) continue;
    else if (kind === "integer") yield rawNumber(text);
    else if (magnitude < unit * 10n ** BigInt(precision || 38)) yield text;
  }
}

/**
 * Builds a string that probably matches a regular expression.
 * @param {string} pattern
 * @param {number} extra How many optional repetitions to make.
 * @param {number} variant Selects among the alternatives and the characters of a class.
 */
function patternExample(pattern, extra, variant) {
  const source = withoutNamedClasses(pattern).replace(/\(\?[a-z-]+\)/gi, "");
  const tokens = source.match(/\[\^?(?:\\.|[^\\\]])*\]|\\(?:[pPu]\{[^}]*\}|u\w{4}|x\w\w|.)|\((?:\?(?:<?[=!]|P?<\w+>|\w*:))?|(?:[*+?]|\{\d+,?\d*\})\??|./gsu) ?? [];
  let at = 0;
  /** @returns {string} */
  const alternatives = () => {
    const choices = [""];
    while (at < tokens.length && tokens[at] !== ")") {
      const token = tokens[at++];
      if (token === "|") choices.push("");
      else choices[choices.length - 1] += repeated(atom(token));
    }
    return choices[variant % choices.length];
  };
  /** @type {(token: string) => string} */
  const atom = (token) => {
    if (token.startsWith("(")) {
      const group = alternatives();
      at += 1;
      return /[=!]$/.test(token) ? "" : group;
    }
    if (/^(\^|\$|\\[bBAz])$/.test(token)) return "";
    const choices = [...new Set([...EXAMPLE_CHARACTERS, ...token])].filter((character) => matchesPattern(`^${token}$`, character));
    return choices[variant % choices.length] ?? "";
  };
  /** @type {(text: string) => string} */
  const repeated = (text) => {
    const quantifier = (tokens[at] ?? "").replace(/^\*/, "{0,}").replace(/^\+/, "{1,}").replace(/^\?/, "{0,1}");
    const [, least, comma, most] = /^\{(\d+)(,?)(\d*)\}/.exec(quantifier) ?? [];
    if (least === undefined) return text;
    at += 1;
    const optional = comma ? Math.max(0, Math.min(extra, Number(most || Infinity) - Number(least))) : 0;
    extra -= optional;
    return text.repeat(Math.min(Number(least) + optional, MAX_EXAMPLE_LENGTH / (text.length || 1)));
  };
  return alternatives();
}

/** @param {ValueSchema} spec */
function* stringCandidates(spec) {
  const least = Math.min(Number(spec.minLength) || 0, MAX_EXAMPLE_LENGTH), most = Math.min(spec.maxLength ?? Infinity, MAX_EXAMPLE_LENGTH);
  if (spec.format in EXAMPLE_BY_FORMAT) {
    for (let day = 0; day < 64; day += 1) yield new Date(Date.parse(EXAMPLE_BY_FORMAT[spec.format]) + day * 86400e3).toISOString().replace(".000", "");
  } else if (spec.contentEncoding) {
    const isHex = spec.contentEncoding === "base16";
    const size = Number(/^bytes(\d+)$/.exec(spec.format)?.[1] ?? Math.max(1, isHex ? Math.ceil(least / 2) : 3 * Math.ceil(least / 4)));
    for (let byte = 0; byte < 64; byte += 1) yield isHex ? byte.toString(16).padStart(2, "0").repeat(size) : btoa(String.fromCharCode(byte).repeat(size));
  } else if (spec.pattern) {
    for (let variant = 0; variant < 16; variant += 1) {
      const shortest = patternExample(spec.pattern, 0, variant), missing = Math.max(0, Math.max(1, least) - shortest.length);
      // A repetition can add several characters, and a pattern without anchors allows padding.
      for (let divisor = 1; divisor <= 8; divisor += 1) yield patternExample(spec.pattern, Math.ceil(missing / divisor), variant);
      yield* [patternExample(spec.pattern, missing + 4, variant), shortest.padEnd(least, "x"), shortest.padStart(least, "x")];
    }
  } else {
    for (const prefix of ["", ...EXAMPLE_CHARACTERS]) yield `${prefix}text`.padEnd(least, "x").slice(0, most);
  }
}

/**
 * Yields values of the type of `spec` that are likely to satisfy it.
 * @param {ValueSchema} spec
 * @returns {Generator<unknown>}
 */
function* valueCandidates(spec) {
  const kind = valueKind(spec);
  if (spec.enum) yield* spec.enum;
  else if (kind === "boolean") yield* [true, false];
  else if (kind === "string") yield* stringCandidates(spec);
  else if (kind === "array") yield exampleValues(spec.items ?? {}, spec.minItems, spec.uniqueItems);
  else if (kind !== "object") yield* numberCandidates(spec);
  else if (spec.properties) yield Object.fromEntries(Object.entries(spec.properties).map(([name, field]) => [name, exampleValues(field, 1)[0]]));
  else yield Object.fromEntries(exampleValues(spec.additionalProperties ?? {}, spec.minProperties).map((value, index) => [`key${index + 1}`, value]));
}

/**
 * Returns `count` values. If none satisfies `spec`, they are null where that is allowed, and else only have the right type.
 * @param {ValueSchema} spec
 * @returns {unknown[]}
 */
function exampleValues(spec, count = 0, areDistinct = false) {
  /** @type {Map<string, unknown>} */
  const valid = new Map();
  const length = Math.min(Number(count) || 0, MAX_EXAMPLE_LENGTH);
  let fallback;
  for (const value of length ? valueCandidates(spec) : []) {
    fallback ??= value;
    if (satisfiesSchema(spec, value)) valid.set(JSON.stringify(value), value);
    if (valid.size >= (areDistinct ? length : 1)) break;
  }
  const values = valid.size ? [...valid.values()] : [satisfiesSchema(spec, null) ? null : fallback];
  return Array.from({ length }, (_, index) => values[index % values.length]);
}

/**
 * Returns a row for a schema, or for a stream without one. Check it with `satisfiesSchema`: some patterns defeat the search.
 * @param {ValueSchema | null | undefined} schema
 */
export function exampleRow(schema) {
  return schema?.properties ? exampleValues({ ...schema, type: "object" }, 1)[0] : { column: "text" };
}
