// The encoding of filters and of changes to their keys.

import { parseJson, stringifyJson } from "./json.js";

/** A filter such as `{ symbol: ["A", "B"], price: { gte: 10 } }`, or its JSON text. */
export type Filter = Record<string, unknown> | string;

/** A stream's name, a pattern (a prefix followed by `*`), or either with its own filter and columns. */
export type StreamSelection = string | { stream: string; where?: Filter; columns?: string[] };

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

function isPlainObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Object.getPrototypeOf(Object.getPrototypeOf(value) ?? Object.prototype);
}

/** Throws if JSON would drop or change a part of `value`. A filter without that part could match more rows. */
function checkValue(value: unknown, path: string): void {
  if (value === null || ["string", "boolean", "bigint"].includes(typeof value) || Number.isFinite(value)) return;
  if (Array.isArray(value)) {
    for (const [index, item] of value.entries()) checkValue(item, `${path}[${index}]`);
  } else if (isPlainObject(value)) {
    if (Reflect.ownKeys(value).length > Object.keys(value).length) throw new TypeError(`${path} has a symbol or a non-enumerable key`);
    for (const [key, member] of Object.entries(value)) checkValue(member, `${path}.${key}`);
  } else if (typeof (value as Partial<Date> | undefined)?.toJSON?.() !== "string") {
    const kind = typeof value === "object" || typeof value === "function" ? `this ${value.constructor?.name}` : String(value);
    throw new TypeError(`${path}: JSON cannot represent ${kind}`);
  }
}

function encodeObject(value: unknown, path: string): string {
  if (!isPlainObject(value)) throw new TypeError(`${path} must be a plain object`);
  checkValue(value, path);
  return stringifyJson(value);
}

/** Returns the JSON text of a filter. Throws a `TypeError` if it has `undefined`, a function, a `Map` or the like. */
export function encodeFilter(where: Filter | undefined): string | undefined {
  return where === undefined || typeof where === "string" ? where : encodeObject(where, "where");
}

/** Gives each selection its filter and columns, which default to those of `options`. */
export function encodeSelections(
  streams: StreamSelection | readonly StreamSelection[],
  options: { where?: Filter; columns?: string[] },
): EncodedSelection[] {
  const selections = [streams].flat().map((each) => (typeof each === "string" ? { stream: each } : each));
  const names = new Set(selections.map(({ stream }) => stream));
  if (!names.size || names.size < selections.length) throw new TypeError("expected one or more distinct streams");
  return selections.map(({ stream, where = options.where, columns = options.columns }) => ({ stream, where: encodeFilter(where), columns }));
}

/** Returns the JSON text of a change to the streams of `selections`. */
export function encodeChange({ add = {}, remove = {}, snapshot = false, stream }: KeyChange, selections: EncodedSelection[]): string {
  if (stream !== undefined && !selections.some((each) => each.stream === stream)) throw new TypeError(`${stream} is not selected`);
  const text = `{"add":${encodeObject(add, "add")},"remove":${encodeObject(remove, "remove")},"snapshot":${Boolean(snapshot)}}`;
  // The broker answers a malformed request by closing the whole connection.
  if (![...Object.values(add), ...Object.values(remove)].every(Array.isArray)) throw new TypeError("add and remove take arrays of values");
  if (Object.keys({ ...add, ...remove }).length !== 1) throw new TypeError("add and remove must name one column");
  return text;
}

/** Applies an encoded change to a filter that the broker does not have yet. */
export function applyChange(where: string | undefined, change: string): string {
  const terms = parseJson(where ?? "{}"), { add, remove } = parseJson(change), [column] = Object.keys({ ...add, ...remove });
  if (!Object.hasOwn(terms, column) || isPlainObject(terms[column])) throw new TypeError(`where has no list of values for ${column}`);
  const values = new Map([terms[column]].flat().map((value) => [stringifyJson(value), value]));
  for (const value of remove[column] ?? []) values.delete(stringifyJson(value));
  for (const value of add[column] ?? []) values.set(stringifyJson(value), value);
  return stringifyJson({ ...terms, [column]: [...values.values()] });
}
