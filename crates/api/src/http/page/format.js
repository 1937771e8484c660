// Formatting and DOM helpers. Text from the broker is only ever inserted as text nodes, never as HTML.

const integerFormat = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });

function formatCount(value) {
  return value === null || value === undefined ? "–" : integerFormat.format(value);
}

const pluralize = (value, noun) => `${formatCount(value)} ${noun}${value === 1 ? "" : "s"}`;

/** Scales a value by powers of 1000 and returns [digits, unit]. */
function scaleToUnit(value, units) {
  let size = Math.abs(value), index = 0;
  while (size >= 999.5 && index < units.length - 1) { size /= 1000; index += 1; }
  const digits = index === 0 ? (size < 10 && size % 1 ? 1 : 0) : size < 9.995 ? 2 : size < 99.95 ? 1 : 0;
  return [size.toFixed(digits), units[index]];
}

const formatCompact = (value) => value === null || value === undefined ? "–" : scaleToUnit(value, ["", "k", "M", "G", "T"]).join("");
const BYTE_UNITS = ["B", "kB", "MB", "GB", "TB"];
const formatBytes = (value) => value === null || value === undefined ? "–" : scaleToUnit(value, BYTE_UNITS).join(" ");

function formatMicros(value) {
  if (value === null || value === undefined) return "–";
  return scaleToUnit(value, ["µs", "ms", "s"]).join(" ");
}

function formatAge(seconds) {
  if (seconds === null || seconds === undefined) return "never";
  if (seconds < 1.5) return "now";
  if (seconds < 60) return `${Math.floor(seconds)} s ago`;
  return `${formatDuration(seconds)} ago`;
}

function formatDuration(seconds) {
  const parts = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]];
  const first = Math.max(0, parts.findIndex(([, size]) => seconds >= size));
  const upper = Math.floor(seconds / parts[first][1]);
  const next = parts[first + 1];
  const lower = next ? Math.floor((seconds % parts[first][1]) / next[1]) : 0;
  return `${upper} ${parts[first][0]}` + (lower ? ` ${lower} ${next[0]}` : "");
}

function formatTime(milliseconds, fraction) {
  const date = new Date(milliseconds);
  // This runs for every row, and toLocaleTimeString would construct a formatter on each call.
  const text = date.toTimeString().slice(0, 8);
  return fraction ? `${text}.${String(date.getMilliseconds()).padStart(3, "0")}` : text;
}

/** Formats a Unix time in milliseconds as a local YYYY-MM-DD date. */
function formatDate(milliseconds) {
  const date = new Date(milliseconds);
  return [date.getFullYear(), date.getMonth() + 1, date.getDate()].map((part) => String(part).padStart(2, "0")).join("-");
}

/** Names the browser's time zone at a Unix time in milliseconds by its offset, such as "UTC" or "UTC+5:30". */
function formatZone(milliseconds) {
  const east = -Math.round(new Date(milliseconds).getTimezoneOffset()), minutes = Math.abs(east) % 60;
  return east ? `UTC${east < 0 ? "-" : "+"}${Math.floor(Math.abs(east) / 60)}${minutes ? `:${String(minutes).padStart(2, "0")}` : ""}` : "UTC";
}

const formatZonedTime = (milliseconds, fraction) => `${formatTime(milliseconds, fraction)} ${formatZone(milliseconds)}`;
const formatInstant = (milliseconds) => `${formatDate(milliseconds)} ${formatZonedTime(milliseconds)}`;

/** Formats a Unix time in microseconds as RFC 3339. */
const formatRfc3339 = (micros) => new Date(Math.floor(micros / 1000)).toISOString().replace("Z", `${String(micros % 1000).padStart(3, "0")}Z`);

const TIME_HINT = "A time is written as shown, such as 2025-03-04 15:30:00 UTC+1, or as a duration such as 5m.";

/**
 * Converts a typed time to a `since` or `until` parameter, or returns null. Accepts a duration, RFC 3339 and the format of
 * `formatInstant`, whose date defaults to today, its time to midnight and its zone to the browser's.
 */
function timeParameter(input) {
  const text = input.trim().replace(/\s+/g, " ");
  if (/^(now|\d+(\.\d+)? ?(us|ms|s|m|min|h|d|w))$/.test(text)) return text.replace(" ", "");
  const found = /^(\d{4}-\d\d-\d\d)?(?:[ T]?(\d\d?):(\d\d)(?::(\d\d)(\.\d{1,9})?)?)? ?(Z|UTC|GMT)?(?:([+-])(\d\d?)(?::?([0-5]\d))?)?$/i.exec(text);
  if (!found?.[1] && !found?.[2]) return null;
  const [, typedDate, hour = "0", minute = "00", second = "00", fraction = "", utc, sign, zoneHour, zoneMinute = "00"] = found;
  const zone = sign ? `${sign}${zoneHour.padStart(2, "0")}:${zoneMinute}` : utc ? "Z" : "";
  const eastMs = sign ? Number(`${sign}${60 * zoneHour + Number(zoneMinute)}`) * 60e3 : 0;
  const date = typedDate ?? (zone ? new Date(Date.now() + eastMs).toISOString().slice(0, 10) : formatDate(Date.now()));
  const instant = new Date(`${date}T${hour.padStart(2, "0")}:${minute}:${second}${zone}`);
  // `Date` takes February 30 for a day in March.
  if (Number.isNaN(instant.getTime()) || !new Date(date).toISOString().startsWith(date)) return null;
  return instant.toISOString().replace(".000", fraction);
}

/** Creates an element. `text` sets its text content, function values become event listeners, other entries become attributes. */
function el(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "text") node.textContent = value;
    else if (typeof value === "function") node.addEventListener(name, value);
    else if (value !== null && value !== undefined && value !== false) node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...children.filter((child) => child !== null && child !== undefined));
  return node;
}

const byId = (id) => document.getElementById(id);

/** Sets the text only if it changed, which preserves the user's selection across refreshes. */
function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

/** Display name of a stream; the empty name is shown as "(unnamed)". */
const displayName = (name) => (name === "" ? "(unnamed)" : name);
