// How to connect to the chosen stream: lines to copy.

/** A word for a POSIX shell. */
const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** JSON without the control characters that it may have unescaped: a terminal would act on them, and rub out the quote before. */
const printable = (json) => json.replace(/[\x7f-\x9f]/g, (sign) => `\\u${sign.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** The longest replay that is suggested. The command line fetches what lies beyond a stream's `max_replay`; other clients are refused. */
const REPLAYED_ROWS = 100_000;

/** A row that the schema would take, where no row is known yet. */
function exampleRow(columns) {
  const value = (column) => {
    const type = [column?.type ?? "string"].flat().find((name) => name !== "null");
    if (type === "object") return column.properties ? exampleRow(column.properties) : {};
    if (column?.contentEncoding) {
      const zeros = new Uint8Array(/^bytes(\d{1,3})$/.exec(column.format)?.[1] ?? 1);
      return column.contentEncoding === "base16" ? "00".repeat(zeros.length) : btoa(String.fromCharCode(...zeros));
    }
    return { integer: 1, number: 1.5, boolean: true, array: [] }[type] ?? "text";
  };
  return Object.fromEntries(Object.entries(columns ?? { column: {} }).map(([name, column]) => [name, value(column)]));
}

/** `row` is the JSON text of one that the stream would take; `statsPath` is null where none are served. */
function connectLines({ name, durable, end_offset, max_replay }, row, statsPath) {
  const address = streamAddress(name);
  const http = `${location.protocol}//${location.host}`;
  const replays = durable && end_offset - 1 <= Math.min(max_replay ?? Infinity, REPLAYED_ROWS);
  const replay = replays ? "?offset=0" : "";
  const resume = durable ? " --offset earliest" : "";
  const python = [
    "import asyncio", "from streamcast import connect", "", `uri = ${JSON.stringify(address)}`, "async def main():",
    `    async with connect(uri${replays ? ", offset=0" : ""}) as rows:`,
    "        async for offset, ts, row in rows:", "            print(offset, row)", "", "asyncio.run(main())",
  ].join("\n");
  return [
    ["Command line", `streamcast-uring subscribe ${quoted(address)}${resume}`],
    ["wscat (npm)", `wscat -c ${quoted(address + replay)}`],
    ["Python (pip install streamcast==0.26.0)", python],
    ["Publish a row", `printf '%s\\n' ${quoted(printable(row))} | streamcast-uring publish ${quoted(address)} -`],
    ["Statistics", statsPath && `curl ${quoted(http + statsPath)}`],
    ["Metrics for Prometheus", `curl ${quoted(`${http}/metrics`)}`],
  ];
}

async function copyText(text, node) {
  try { await navigator.clipboard.writeText(text); return true; } catch { /* needs a secure context and permission */ }
  const selection = getSelection();
  selection.selectAllChildren(node);
  return document.execCommand("copy");
}

class Connect {
  constructor() { this.lines = new Map(); }

  show(stream, row, statsPath = "/stats") {
    setText(byId("connect-stream"), shown(stream.name));
    for (const [label, text] of connectLines(stream, row, statsPath)) {
      let line = this.lines.get(label);
      if (!line) {
        line = this.make(label);
        this.lines.set(label, line);
      }
      line.box.hidden = !text;
      setText(line.code, text ?? "");
    }
  }

  make(label) {
    const code = el("code");
    const button = el("button", { type: "button", text: "Copy", "aria-label": `Copy: ${label}` });
    button.addEventListener("click", async () => {
      const done = await copyText(code.textContent, code);
      setText(button, done ? "Copied" : "Select and copy");
      setText(byId("said"), done ? `${label} copied` : "Copying is not allowed here");
      setTimeout(() => setText(button, "Copy"), 1600);
    });
    const box = el("div", { class: "line" },
      el("div", { class: "row" }, el("h3", { text: label }), button), el("pre", { tabindex: "0", "aria-label": label }, code));
    byId("connect").append(box);
    return { box, code };
  }
}
