// Copyable client snippets for a stream.

/** Quotes a string as one POSIX shell word. */
const shellQuote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Escapes DEL and C1 control characters, which JSON allows unescaped. Pasted into a terminal, DEL could erase a shell quote. */
const escapeControls = (json) => json.replace(/[\x7f-\x9f]/g, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Maximum stream length for which snippets replay from offset 0. Only the CLI can read further back than `max_replay`. */
const MAX_SUGGESTED_REPLAY_ROWS = 100_000;

/** A row to publish: a stored one, which has passed the stream's validator too, or else one that is made up from the schema. */
class StreamExample {
  /** `schema` is as from `parseOrdered`. */
  constructor(schema) {
    this.controller = null;
    this.setSchema(schema);
  }

  setSchema(schema) {
    const row = exampleRow(schema);
    Object.assign(this, { schema, text: stringifyOrdered(row), isStored: false, isValid: this.accepts(row, schema) });
  }

  accepts(row, schema) { return !schema?.properties || satisfiesSchema({ ...schema, type: "object" }, row); }

  /** Adopts the schema of a greeting, which is current and canonical, and needs no grant beyond that of the connection. */
  adoptSchema(greeting) {
    const schema = parseOrdered(streamcast.stringifyJson(greeting.schema ?? null));
    if (JSON.stringify(schema) !== JSON.stringify(this.schema)) this.setSchema(schema);
  }

  /** Adopts the row of a frame if it is the first to fit the schema, which a migration may have changed. Returns true if it does. */
  offer(frame) {
    if (this.isStored) return false;
    // Slice the row out of the [offset,timestamp,row] frame text. Parsing it would round large integers.
    const text = frame.slice(frame.indexOf("{"), frame.lastIndexOf("}") + 1);
    if (!this.accepts(parseOrdered(text), this.schema)) return false;
    Object.assign(this, { text, isStored: true, isValid: true });
    return true;
  }

  /** Connects once to learn the schema and the last row, as far as the grants allow. */
  load({ name, state, end_offset }, onChange) {
    if (this.controller || this.isStored || state === "stopped" || state === "failed") return;
    const controller = (this.controller = new AbortController()), address = streamAddress(name);
    const options = { signal: controller.signal, ticket: () => session.ticket(), shouldRetry: () => false, onGreeting: (greeting) => {
      this.adoptSchema(greeting);
      onChange();
      if (!(greeting.replay?.[1] > greeting.replay?.[0])) controller.abort();
    } };
    if (!session.can("data.read", name)) {
      if (session.can("data.publish", name)) streamcast.publish(address, options);
      return;
    }
    const readLastRow = async () => {
      for await (const { text } of streamcast.subscribe(address, { ...options, last: end_offset === null ? undefined : 1 })) return this.offer(text);
    };
    // After a failure, the made-up row stays.
    readLastRow().then(onChange, () => {});
  }

  close() {
    this.controller?.abort();
    this.controller = null;
  }
}

/** How each client presents the session's credentials. They come from an environment variable, so that no snippet shows a secret. */
function snippetCredentials() {
  if (!session.signedIn) return { curl: "", wscat: "", imports: "asyncio", cliSetup: "", cliUrl: shellQuote };
  if (!session.usesPassword) {
    const header = ' -H "Authorization: Bearer $STREAMCAST_TOKEN"';
    return {
      variable: "STREAMCAST_TOKEN", prompt: "API key or token", curl: header, wscat: header, cliSetup: "", cliUrl: shellQuote,
      imports: "asyncio, os", python: 'headers = {"Authorization": "Bearer " + os.environ["STREAMCAST_TOKEN"]}',
    };
  }
  const user = `${session.access.principal}:`, login = `${shellQuote(user)}"$STREAMCAST_PASSWORD"`;
  return {
    variable: "STREAMCAST_PASSWORD", prompt: `Password of ${session.access.principal}`, curl: ` -u ${login}`, wscat: ` --auth ${login}`,
    cliSetup: `url_password=$(printf %s "$STREAMCAST_PASSWORD" | od -An -v -tx1 | tr -d ' \\n' | sed 's/../%&/g')\n`,
    cliUrl: (address) => {
      const [scheme, rest] = address.split(/(?<=^\w+:\/\/)/);
      return `${shellQuote(`${scheme}${encodeURIComponent(session.access.principal)}:`)}"$url_password"${shellQuote(`@${rest}`)}`;
    },
    imports: "asyncio, base64, os",
    python: `login = ${JSON.stringify(user)} + os.environ["STREAMCAST_PASSWORD"]\nheaders = {"Authorization": "Basic " + base64.b64encode(login.encode()).decode()}`,
  };
}

/**
 * Returns [label, snippet, note] entries; the note says what keeps a snippet from running. `example` is a `StreamExample`, and
 * `statsPath` is null if the stats endpoint is disabled. `max_replay` is undefined if it is unknown.
 */
function clientSnippets({ name, state, end_offset, max_replay, validator, view }, example, statsPath) {
  const address = streamAddress(name), credentials = snippetCredentials(), { variable, cliSetup, curl } = credentials;
  const http = `${location.protocol}//${location.host}${PATH_PREFIX}`, durable = end_offset !== null && state !== "live_only";
  const replays = durable && max_replay !== undefined && end_offset - 1 <= Math.min(max_replay ?? Infinity, MAX_SUGGESTED_REPLAY_ROWS);
  const python = [
    `import ${credentials.imports}`, "from streamcast import connect", "", `uri = ${JSON.stringify(address)}`, ...variable ? [credentials.python] : [], "",
    "async def main():", `    async with connect(uri${replays ? ", offset=0" : ""}${variable ? ", additional_headers=headers" : ""}) as rows:`,
    "        async for offset, ts, row in rows:", "            print(offset, row)", "", "asyncio.run(main())",
  ].join("\n");
  const requires = (denial) => denial && `This ${denial}.`, reading = requires(session.denialReason("data.read", name));
  const publishing = requires(session.denialReason("data.publish", name)) || (state === "retired" && "A retired stream accepts no rows.")
    || (!example.isValid && "Edit the row first: it does not satisfy all the constraints of the schema.")
    || (validator && !example.isStored && `Edit the row to satisfy the stream's validator: ${validator}`);
  const cli = (command) => `streamcast-uring ${command} ${credentials.cliUrl(address)}`;
  return [
    ["Credentials (run this first)", variable && `printf '%s: ' ${shellQuote(credentials.prompt)}; stty -echo; IFS= read -r ${variable}; stty echo; echo; export ${variable}`],
    ["Command line", `${cliSetup}${cli("subscribe")}${durable ? " --offset earliest" : ""}`, reading],
    ["wscat (npm)", `wscat -c ${shellQuote(address + (replays ? "?offset=0" : ""))}${credentials.wscat}`, reading],
    ["Python (pip install streamcast==0.26.0)", python, reading],
    ["Publish a row", view ? "" : `${cliSetup}printf '%s\\n' ${shellQuote(escapeControls(example.text))} | ${cli("publish")} -`, publishing],
    ["Statistics", statsPath && `curl ${shellQuote(http + statsPath)}${curl}`, requires(session.denialReason("stats.read", null))],
    ["Prometheus metrics", `curl ${shellQuote(`${http}/metrics`)}${curl}`, !session.canOnAllStreams("stats.read") && requires("requires stats.read on *")],
  ];
}

class ConnectPanel {
  constructor() { this.snippets = new Map(); }

  show(stream, example, statsPath = "/stats") {
    for (const [label, text, note] of clientSnippets(stream, example, statsPath)) {
      let line = this.snippets.get(label);
      if (!line) {
        line = this.createSnippet(label);
        this.snippets.set(label, line);
      }
      line.box.hidden = !text;
      setText(line.code, text ?? "");
      setNotice(line.note, note || "", "warn");
    }
  }

  createSnippet(label) {
    const code = el("code"), note = el("p", { class: "status" });
    const box = el("section", { class: "panel snippet" },
      el("div", { class: "copyable" }, el("h2", { text: label }), copyButton(label, code)), el("pre", {}, code), note);
    byId("connect").append(box);
    return { box, code, note };
  }
}
