// Building blocks shared by the pages: links, status lines, polling, toasts and the confirmation dialog.

const TOAST_MS = 6000, MAX_POLL_DELAY_MS = 30000;

/** Address of a stream's page. The unnamed stream always gets a tab, because `#/streams/` is the list. */
function streamHref(name, tab = "details") {
  return `#/streams/${encodeURIComponent(name)}${tab === "details" && name !== "" ? "" : `/${tab}`}`;
}

const streamLink = (name) => el("a", { href: streamHref(name), text: displayName(name) });

/** Sets an attribute, or removes it if `value` is falsy. */
function setAttribute(node, name, value) {
  if (!value) node.removeAttribute(name);
  else if (node.getAttribute(name) !== String(value)) node.setAttribute(name, value);
}

const setInvalid = (field, isInvalid) => setAttribute(field, "aria-invalid", isInvalid);

/** Sets a status line. `tone` is "good", "warn", "bad" or absent. */
function setStatus(node, text, tone) {
  setText(node, text);
  setAttribute(node, "data-tone", tone);
}

/** Like `setStatus`, for a box that is hidden while it has no text. */
function setNotice(node, text, tone) {
  setStatus(node, text, tone);
  node.hidden = !text;
}

/** Fills a description list in place from [term, text, tone] entries, skipping those without text. */
function setDetails(list, entries) {
  const shown = entries.filter(([, text]) => text);
  while (list.children.length > shown.length) list.lastChild.remove();
  shown.forEach(([term, text, tone], index) => {
    const entry = list.children[index] ?? list.appendChild(el("div", {}, el("dt"), el("dd")));
    setText(entry.firstChild, term);
    setText(entry.lastChild, text);
    entry.lastChild.classList.toggle("warning", tone === "warn");
  });
}

function onSubmit(form, handler) {
  form.addEventListener("submit", (event) => { event.preventDefault(); handler(); });
}

async function copyText(text, node) {
  try { await navigator.clipboard.writeText(text); return true; } catch { /* the Clipboard API requires a secure context and permission */ }
  getSelection().selectAllChildren(node);
  return document.execCommand("copy");
}

/** A button that copies the text of `node`. */
function copyButton(label, node) {
  const button = el("button", { type: "button", class: "small", text: "Copy", "aria-label": `Copy: ${label}`, click: async () => {
    const done = await copyText(node.textContent, node);
    setText(button, done ? "Copied" : "Select and copy");
    setText(byId("announcer"), done ? `${label} copied` : "Clipboard access denied");
    setTimeout(() => setText(button, "Copy"), 1600);
  } });
  return button;
}

let toastTimer = 0;

/** Shows the outcome of an action for a few seconds, across page changes. */
function showToast(text) {
  setText(byId("toast"), text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => setText(byId("toast"), ""), Math.max(TOAST_MS, 80 * text.length));
}

/** Repeats an asynchronous task while the browser tab is visible. A slow task is repeated less often, to limit the broker's load. */
class Poller {
  /** `task(isCurrent)` must discard its result if `isCurrent()` is false, which means that the poller was restarted or stopped. */
  constructor(intervalMs, task) {
    Object.assign(this, { intervalMs, task, generation: 0, timer: 0 });
  }

  /** Runs the task now, and then periodically. */
  async start() {
    this.stop();
    const { generation } = this, started = performance.now();
    const isCurrent = () => generation === this.generation;
    await this.task(isCurrent);
    const repeat = () => (document.hidden || session.locked ? (this.timer = setTimeout(repeat, this.intervalMs)) : this.start());
    if (isCurrent()) this.timer = setTimeout(repeat, Math.min(MAX_POLL_DELAY_MS, Math.max(this.intervalMs, 5 * (performance.now() - started))));
  }

  stop() {
    this.generation += 1;
    clearTimeout(this.timer);
  }
}

/** The modal dialog that confirms an action, and stays open to show its error. */
class ConfirmDialog {
  constructor() {
    Object.assign(this, { node: byId("confirm"), action: null, running: false });
    onSubmit(byId("confirm-form"), () => this.run());
    byId("confirm-input").addEventListener("input", () => this.updateButtons());
    byId("confirm-cancel").addEventListener("click", () => this.close());
    this.node.addEventListener("cancel", (event) => this.running && event.preventDefault());
  }

  /** `action` is {title, text: paragraphs, button, danger, typed: text that the user must enter, run}. `run` resolves to an error text, or to nothing. */
  open(action) {
    Object.assign(this, { action, running: false });
    setText(byId("confirm-title"), action.title);
    byId("confirm-text").replaceChildren(...action.text.map((text) => el("p", { text })));
    byId("confirm-typed").hidden = !action.typed;
    setText(byId("confirm-prompt"), action.typed ? `Type ${action.typed} to confirm` : "");
    byId("confirm-input").value = "";
    byId("confirm-button").className = action.danger ? "danger" : "primary";
    setNotice(byId("confirm-error"), "");
    this.updateButtons();
    this.node.showModal();
  }

  close() { this.node.close(); }

  updateButtons() {
    const { typed, button } = this.action;
    byId("confirm-button").disabled = this.running || (Boolean(typed) && byId("confirm-input").value !== typed);
    byId("confirm-cancel").disabled = this.running;
    setText(byId("confirm-button"), this.running ? "Working…" : button);
  }

  async run() {
    const { action } = this;
    this.running = true;
    this.updateButtons();
    setNotice(byId("confirm-error"), "");
    const error = await action.run();
    // The back button closes the dialog while its action continues.
    if (action !== this.action || !this.node.open) { if (error) showToast(error); return; }
    this.running = false;
    this.updateButtons();
    if (!error) { this.close(); return; }
    setNotice(byId("confirm-error"), error, "bad");
    byId("confirm-cancel").focus();
  }
}

const confirmDialog = new ConfirmDialog();
