// Clients of the admin API and the control API.

const CONTROL_PATH = "/control/v1", OPERATION_POLL_MS = 250, NDJSON = "application/x-ndjson";

/** Explanations of error codes whose message only repeats the code. */
const ERROR_DESCRIPTIONS = {
  management_disabled: "there is no [registry] in the configuration",
  precondition_required: "the stream already exists",
  precondition_failed: "the stream exists already, or was modified concurrently",
  transition_pending: "an operation is in progress or has failed; retry the same request, or delete the stream",
  profile_revision_changed: "a stream's storage profile is missing from the configuration or has a different revision; see the broker's log output",
  forbidden: "permission denied",
  static_stream: "the stream is declared in the configuration file",
};

/** Formats an error response of any HTTP API, with its help text on a second line. */
function errorText({ status, body }) {
  if (status === 0) return "the broker is unreachable";
  const { code, message, help } = body?.error ?? {};
  const name = code?.replaceAll("_", " ");
  if (message && message !== name) return help ? `${message}\n${help}` : message;
  return code ? [name, ERROR_DESCRIPTIONS[code]].filter(Boolean).join(": ") : `HTTP ${status}`;
}

/** Serializes `members` with a `schema` member given as JSON text. A JavaScript object would reorder numeric keys and drop duplicate ones. */
const withSchema = (members, schemaText) => `{"schema":${schemaText},${JSON.stringify(members).slice(1)}`;

/** Calls an admin operation that only reads. Resolves to {status, body, text}. */
function readAdmin(operation, members) {
  return session.request("POST", ADMIN_PATH + operation, { headers: { "Content-Type": "application/json" }, body: JSON.stringify(members) });
}

/** Runs an admin operation of any duration; progress lines keep the request alive. `body` is an object or JSON text. Resolves to {result} or {error}. */
async function runAdmin(operation, body) {
  const headers = { "Content-Type": "application/json", Accept: NDJSON };
  const response = await session.request("POST", ADMIN_PATH + operation, { headers, body: typeof body === "string" ? body : JSON.stringify(body) });
  if (response.status !== 200 && response.status !== 0) return { error: errorText(response) };
  let last = {};
  try { last = JSON.parse(response.text.trimEnd().split("\n").at(-1)); } catch { /* the connection was lost */ }
  if ("result" in last) return { result: last.result };
  return { error: last.error ? errorText({ body: last }) : "the connection to the broker was lost\nThe operation may still complete. Check before you retry." };
}

function newIdempotencyKey() {
  return [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

const declarationPath = (name) => `${CONTROL_PATH}/streams/${encodeURIComponent(name)}`;

/**
 * Sends a control API mutation and polls its operation to the end. `body` is JSON text; `revision` is the expected one, or null to
 * create. Resolves to {revision} or {error}.
 */
async function runControl(path, body, revision) {
  const precondition = revision === null ? { "If-None-Match": "*" } : { "If-Match": `"${revision}"` };
  const headers = { "Content-Type": "application/json", "Idempotency-Key": newIdempotencyKey(), ...precondition };
  const accepted = await session.request("PUT", path, { headers, body });
  if (accepted.status !== 200 && accepted.status !== 202) return { error: errorText(accepted) };
  while (accepted.status === 202) {
    const response = await session.request("GET", `${CONTROL_PATH}/operations/${accepted.body.operation_id}`);
    if (response.body?.status === "succeeded") break;
    if (response.body?.status === "failed") return { error: "the operation failed; see the broker's log output" };
    if (response.status === 403 || response.status === 404) return { error: `accepted, status unavailable: ${errorText(response)}` };
    await new Promise((done) => setTimeout(done, OPERATION_POLL_MS));
  }
  return { revision: accepted.body.revision };
}

const setDesiredState = (name, state, revision) => runControl(`${declarationPath(name)}/desired`, JSON.stringify({ state }), revision);
