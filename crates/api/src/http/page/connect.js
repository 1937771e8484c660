// Copyable client snippets for a stream.

/** Quotes a string as one POSIX shell word. */
const shellQuote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Escapes DEL and C1 control characters, which JSON allows unescaped. Pasted into a terminal, DEL could erase a shell quote. */
const escapeControls = (json) => json.replace(/[\x7f-\x9f]/g, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Maximum stream length for which snippets replay from offset 0. Only the CLI can read further back than `max_replay`. */
const MAX_SUGGESTED_REPLAY_ROWS = 100_000;

/** Builds a placeholder row that is valid for the schema, for use until a real row has been received. */
function exampleRow(columns) {
  const value = (column) => {
    const type = [column?.type ?? "string"].flat().find((name) => name !== "null");
    if (type === "object") return column.properties ? exampleRow(column.properties) : {};
    if (column?.contentEncoding) {
      const zeros = new Uint8Array(/^bytes(\d{1,3})$/.exec(column.format)?.[1] ?? 1);
      return column.contentEncoding === "base16" ? "00".repeat(zeros.length) : btoa(String.fromCharCode(...zeros));
    }
    if (column?.enum) return column.enum[0];
    if (column?.format === "date-time") return "2025-01-01T00:00:00Z";
    if (column?.format?.startsWith("decimal")) return "0";
    return { integer: 1, number: 1.5, boolean: true, array: [] }[type] ?? "text";
  };
  return Object.fromEntries(Object.entries(columns ?? { column: {} }).map(([name, column]) => [name, value(column)]));
}

/** Returns [label, snippet] pairs. `row` is a valid row as JSON text; `statsPath` is null if the stats endpoint is disabled. */
function clientSnippets({ name, durable, end_offset, max_replay }, row, statsPath) {
  const address = streamAddress(name);
  const http = `${location.protocol}//${location.host}${PATH_PREFIX}`;
  const replays = durable && end_offset - 1 <= Math.min(max_replay ?? Infinity, MAX_SUGGESTED_REPLAY_ROWS);
  const replay = replays ? "?offset=0" : "";
  const resume = durable ? " --offset earliest" : "";
  const python = [
    "import asyncio", "from streamcast import connect", "", `uri = ${JSON.stringify(address)}`, "async def main():",
    `    async with connect(uri${replays ? ", offset=0" : ""}) as rows:`,
    "        async for offset, ts, row in rows:", "            print(offset, row)", "", "asyncio.run(main())",
  ].join("\n");
  return [
    ["Command line", `streamcast-uring subscribe ${shellQuote(address)}${resume}`],
    ["wscat (npm)", `wscat -c ${shellQuote(address + replay)}`],
    ["Python (pip install streamcast==0.26.0)", python],
    ["Publish a row", `printf '%s\\n' ${shellQuote(escapeControls(row))} | streamcast-uring publish ${shellQuote(address)} -`],
    ["Statistics", statsPath && `curl ${shellQuote(http + statsPath)}`],
    ["Prometheus metrics", `curl ${shellQuote(`${http}/metrics`)}`],
  ];
}

class ConnectPanel {
  constructor() { this.snippets = new Map(); }

  show(stream, row, statsPath = "/stats") {
    for (const [label, text] of clientSnippets(stream, row, statsPath)) {
      let line = this.snippets.get(label);
      if (!line) {
        line = this.createSnippet(label);
        this.snippets.set(label, line);
      }
      line.box.hidden = !text;
      setText(line.code, text ?? "");
    }
  }

  createSnippet(label) {
    const code = el("code");
    const box = el("section", { class: "panel snippet" },
      el("div", { class: "copyable" }, el("h2", { text: label }), copyButton(label, code)), el("pre", {}, code));
    byId("connect").append(box);
    return { box, code };
  }
}
