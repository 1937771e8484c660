// Publish panel: sends rows to the selected stream and lists the broker's recent replies.

const MAX_REPLIES = 20;
/** A reply can arrive between the two clicks of a double click, so the same text is not sent again for this long. */
const REPEAT_GUARD_MS = 600;

class PublishForm {
  constructor() {
    Object.assign(this, { name: null, publisher: null, controller: new AbortController(), edited: false, sending: null });
    byId("publish-form").addEventListener("submit", (event) => { event.preventDefault(); this.send(); });
    byId("publish-button").addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
    byId("publish-button").addEventListener("keydown", (event) => event.repeat && event.key === "Enter" && event.preventDefault());
    byId("publish-row").addEventListener("input", () => { this.edited = true; this.setSending(null); this.validate(); });
  }

  /** Selects a stream and prefills the editor with `row` (JSON text), unless the user has edited it. */
  show(name, row) {
    if (name !== this.name) {
      this.name = name;
      this.edited = false;
    }
    if (!this.edited && byId("publish-row").value !== row) byId("publish-row").value = row;
    this.validate();
  }

  /** Validates the editor and the publish permission. Returns the JSON text of a row or an array of rows, or null. */
  validate() {
    const field = byId("publish-row"), text = field.value.trim();
    let problem = null;
    try {
      const value = JSON.parse(text);
      const rows = Array.isArray(value) ? value : [value];
      if (!rows.length || !rows.every(isObject)) problem = "expected an object or a non-empty array of objects";
    } catch (error) { problem = `invalid JSON: ${error.message}`; }
    if (problem) field.setAttribute("aria-invalid", "true");
    else field.removeAttribute("aria-invalid");
    const status = byId("publish-status");
    setText(status, text && problem ? problem : "");
    status.setAttribute("data-tone", "bad");
    const denial = this.name === null ? "" : session.denialReason("data.publish", this.name);
    if (denial) setText(status, `Publishing ${denial}.`);
    byId("publish-button").disabled = problem !== null || this.name === null || denial !== "";
    return problem || denial ? null : text;
  }

  async send() {
    const text = this.validate();
    if (text === null || this.sending !== null) return;
    const sending = Promise.all([this.publish(text), new Promise((done) => setTimeout(done, REPEAT_GUARD_MS))]);
    this.setSending(sending);
    await sending;
    if (this.sending === sending) this.setSending(null);
  }

  /** Unlike `disabled`, `aria-disabled` leaves the keyboard focus on the button. */
  setSending(sending) {
    this.sending = sending;
    setAttribute(byId("publish-button"), "aria-disabled", sending !== null);
  }

  async publish(text) {
    const { signal } = this.controller;
    // Report a failure at once, instead of publishing the row at some later time.
    if (!this.publisher || this.publisher.isClosed) {
      this.publisher = streamcast.publish(streamAddress(this.name), { signal, ticket: () => session.ticket(), shouldRetry: () => false });
    }
    try {
      const offsets = await this.publisher.sendJson(text);
      const range = offsets.length > 1 ? `offsets ${offsets[0]} to ${offsets.at(-1)}` : `offset ${offsets[0]}`;
      this.logReply(text, offsets[0] === null ? "sent to connected subscribers" : `stored at ${range}`, "good");
    } catch (error) {
      if (!signal.aborted) this.logReply(text, streamErrorText(error), "bad");
    }
  }

  close() {
    this.controller.abort();
    this.setSending(null);
    Object.assign(this, { name: null, publisher: null, controller: new AbortController() });
  }

  logReply(text, outcome, tone) {
    const list = byId("publish-replies");
    list.prepend(el("li", { "data-tone": tone }, el("span", { text: outcome }), el("code", { text: text.length > 200 ? `${text.slice(0, 200)}…` : text })));
    while (list.children.length > MAX_REPLIES) list.lastChild.remove();
    setText(byId("announcer"), outcome);
  }
}
