// Client-side validation for the schema editor, following docs/reference/column-types.md. Errors include the column path.

const SCALAR_FORMATS = {
  boolean: /^$/, integer: /^(int32|int64|epoch-(s|ms|us|ns))$/, number: /^(float|double)$/, string: /^(date|date-time|decimal\(\d+,\d+\))$/,
};
const COMMON_KEYWORDS = ["type", "title", "description"];
/** Keywords that restrict values without affecting their type. The broker checks their arguments. */
const CONSTRAINT_KEYWORDS = [
  "enum", "minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "multipleOf", "minLength", "maxLength", "pattern",
  "minItems", "maxItems", "uniqueItems", "minProperties", "maxProperties",
];
const RESERVED_COLUMNS = ["streamcast_ts", "litelink_offset"];

class SchemaError extends Error {}

/** The schema uses a keyword or format that only the broker can interpret, such as `$ref`. */
class UnknownKeyword extends Error {}

function throwSchemaError(path, message) {
  throw new SchemaError(path ? `${path}: ${message}` : message);
}

const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);

function checkKeywords(spec, allowed) {
  if (Object.keys(spec).some((key) => ![COMMON_KEYWORDS, CONSTRAINT_KEYWORDS, allowed].flat().includes(key))) throw new UnknownKeyword();
}

/** Returns a schema's single non-null type and whether it is nullable. */
function typeOf(spec, path) {
  if (!isObject(spec)) throwSchemaError(path, "must be an object such as {\"type\":\"string\"}");
  if (spec.type === undefined && Object.keys(spec).some((key) => !COMMON_KEYWORDS.includes(key))) throw new UnknownKeyword();
  const types = [spec.type ?? []].flat();
  const nonNull = types.filter((type) => type !== "null");
  if (nonNull.length !== 1 || typeof nonNull[0] !== "string") throwSchemaError(path, "must have exactly one type, plus “null” if nullable");
  return { type: nonNull[0], nullable: types.includes("null") };
}

/** Like `storageType`, with a question mark if the value is nullable. */
const checkValue = (spec, path) => `${storageType(spec, path)}${typeOf(spec, path).nullable ? "?" : ""}`;

/** Validates the schema of a value and returns its storage type for display, such as "list of int64". */
function storageType(spec, path) {
  const { type } = typeOf(spec, path);
  if (type === "array") {
    checkKeywords(spec, ["items"]);
    if (!isObject(spec.items)) throwSchemaError(path, "missing “items”");
    return `list of ${checkValue(spec.items, `${path}[]`)}`;
  }
  if (type === "object") {
    checkKeywords(spec, ["properties", "required", "additionalProperties"]);
    const fields = isObject(spec.properties) && Object.keys(spec.properties).length > 0;
    const values = isObject(spec.additionalProperties);
    if (fields === values) throwSchemaError(path, "must have either “properties” or a schema in “additionalProperties”");
    if (values) return `map of ${checkValue(spec.additionalProperties, `${path}{}`)}`;
    return `struct {${checkProperties(spec, path).map((field) => `${field.name}: ${shortType(field)}`).join(", ")}}`;
  }
  if (!(type in SCALAR_FORMATS)) throwSchemaError(path, `unknown type “${type}”`);
  const allowed = { boolean: [], integer: ["format"], number: ["format"], string: ["format", "contentEncoding"] }[type];
  checkKeywords(spec, allowed);
  if (type === "string" && "contentEncoding" in spec) {
    if (!["base16", "base64"].includes(spec.contentEncoding)) throwSchemaError(path, "“contentEncoding” must be base16 or base64");
    if (typeof spec.format === "string" && !/^bytes\d+$/.test(spec.format)) throwSchemaError(path, "the format of a binary column must be “bytesN”, such as bytes16");
    return spec.format ?? "bytes";
  }
  if (typeof spec.format === "string" && !SCALAR_FORMATS[type].test(spec.format)) throw new UnknownKeyword();
  return spec.format ?? { integer: "int64", number: "double" }[type] ?? type;
}

const shortType = ({ type, nullable }) => `${type}${nullable ? "?" : ""}`;

/** Lists the constraints on a value and on those nested in it, such as "minimum 0" or "size: maximum 9". */
function constraintsOf(spec) {
  const nested = (label, child) => (isObject(child) ? constraintsOf(child).map((text) => `${label}: ${text}`) : []);
  const own = CONSTRAINT_KEYWORDS.filter((keyword) => spec[keyword] !== undefined).map((keyword) => (keyword === "enum"
    ? `one of ${[spec.enum].flat().filter((value) => value !== null).map((value) => JSON.stringify(value)).join(", ")}`
    : `${keyword} ${typeof spec[keyword] === "string" ? spec[keyword] : JSON.stringify(spec[keyword])}`));
  const fields = Object.entries(spec.properties ?? {}).flatMap(([name, field]) => nested(name, field));
  return [...own, ...nested("items", spec.items), ...nested("values", spec.additionalProperties), ...fields];
}

/** Validates the fields of a row or struct, and returns {name, type, nullable, constraints} for each. */
function checkProperties(spec, path) {
  const required = spec.required ?? [];
  if (!Array.isArray(required)) throwSchemaError(path, "“required” must be a list of names");
  for (const name of required) {
    if (!Object.hasOwn(spec.properties, name)) throwSchemaError(path, `“required” lists unknown property ${JSON.stringify(name)}`);
  }
  return Object.entries(spec.properties).map(([name, property]) => {
    const at = path ? `${path}.${name}` : name;
    const type = storageType(property, at), { nullable } = typeOf(property, at);
    if (spec.required === undefined && !nullable) throwSchemaError(at, "must be in “required”, or be nullable");
    return { name, type, nullable: nullable || !required.includes(name), constraints: constraintsOf(property).join("; ") };
  });
}

/** Validates a row schema and returns its columns, as `checkProperties` does. Throws SchemaError. */
function columnsOf(schema) {
  if (!isObject(schema)) throwSchemaError("", "the schema must be an object");
  if (schema.type !== undefined && schema.type !== "object") throwSchemaError("", "the top-level type must be “object”");
  checkKeywords(schema, ["properties", "required", "additionalProperties"]);
  if (schema.additionalProperties !== undefined && schema.additionalProperties !== false) throwSchemaError("", "“additionalProperties” can only be false here");
  if (!isObject(schema.properties) || !Object.keys(schema.properties).length) throwSchemaError("", "“properties” must name at least one column");
  const columns = checkProperties(schema, "");
  const seen = new Map();
  for (const { name } of columns) {
    if (RESERVED_COLUMNS.includes(name.toLowerCase())) throwSchemaError(name, "reserved column name");
    if (name.includes('"')) throwSchemaError(name, "a column name must not contain a double quote");
    if (seen.has(name.toLowerCase())) throwSchemaError(name, `differs from “${seen.get(name.toLowerCase())}” only by case`);
    seen.set(name.toLowerCase(), name);
  }
  return columns;
}

/** Like `columnsOf`, for the text of a schema editor. Returns null if only the broker can interpret the schema. */
function editorColumns(text) {
  try { return columnsOf(parseEditor(text)); } catch (error) {
    if (error instanceof UnknownKeyword) return null;
    throw error;
  }
}

/** Like `columnsOf`, for a schema that the broker has accepted, given as from `parseOrdered`. */
function describeColumns(orderedSchema) {
  return Object.entries(orderedSchema?.properties ?? {}).map(([key, spec]) => {
    const name = plainKey(key), plain = parseExact(stringifyOrdered(spec));
    const nullable = isNullable(plain) || orderedSchema.required?.includes(name) === false;
    try { return { name, type: storageType(plain, name), nullable, constraints: constraintsOf(plain).join("; ") }; } catch {
      return { name, type: JSON.stringify(plain), nullable, constraints: "" };
    }
  });
}

const isNullable = (spec) => [spec?.type].flat().includes("null") || (spec?.anyOf ?? spec?.oneOf ?? []).some(isNullable);

/** Parses JSON, wrapping each number that a double may not hold in `JSON.rawJSON`. */
const parseExact = (text) => JSON.parse(text, (key, value, context) =>
  (typeof value === "number" && context?.source?.length > 15 ? JSON.rawJSON(context.source) : value));

/** JavaScript objects list numeric keys first, which would reorder columns. A NUL prefix prevents that. */
const orderedKey = (key) => (/^\d+$/.test(key) ? `\0${key}` : key);
const plainKey = (key) => key.replace(/^\0(?=\d+$)/, "");
/** Like `parseExact`, with each key converted as by `orderedKey`. */
const parseOrdered = (text) => parseExact(text.replace(/"(?=\d+"\s*:)/g, '"\\u0000'));
const stringifyOrdered = (value) => JSON.stringify(value).replace(/"\\u0000(?=\d+":)/g, '"');

/** Formats a schema from `parseOrdered` for the editor, with one column per line. */
function formatSchema(orderedSchema) {
  const member = (key, value) => stringifyOrdered({ [key]: value }).slice(1, -1).replace(/("(?:[^"\\]|\\.)*")|[:,]/g, (token, string) => string ?? `${token} `);
  const lines = Object.entries(orderedSchema ?? {}).map(([key, value]) => (key === "properties"
    ? `"properties": {\n    ${Object.entries(value).map((column) => member(...column)).join(",\n    ")}\n  }` : member(key, value)));
  return `{\n  ${lines.join(",\n  ")}\n}`;
}

/** Parses a comma-separated list of column names. */
const splitColumns = (text) => text.split(",").map((name) => name.trim()).filter(Boolean);

/** Parses the editor's JSON. Throws SchemaError, with line and column if the browser reports a position. */
function parseEditor(text) {
  try { return parseExact(text); } catch (error) {
    const at = /position (\d+)/.exec(error.message);
    if (!at) throw new SchemaError(`invalid JSON: ${error.message}`);
    const before = text.slice(0, Number(at[1])).split("\n");
    throw new SchemaError(`invalid JSON at line ${before.length}, column ${before.at(-1).length + 1}`);
  }
}
