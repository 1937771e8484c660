// Publish panel: sends rows to the selected stream and lists the broker's recent replies.

const MAX_REPLIES = 20;

class PublishForm {
  constructor() {
    Object.assign(this, { name: null, socket: null, opening: false, pending: [], edited: false });
    byId("publish-form").addEventListener("submit", (event) => { event.preventDefault(); this.send(); });
    byId("publish-row").addEventListener("input", () => { this.edited = true; this.validate(); });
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

  send() {
    const text = this.validate();
    if (text === null) return;
    this.pending.push(text);
    if (this.socket?.greeted) this.socket.send(text);
    else if (this.socket === null && !this.opening) this.open();
  }

  async open() {
    const name = this.name;
    this.opening = true;
    const query = await session.withTicket("?publish");
    this.opening = false;
    if (name !== this.name) { if (this.pending.length) this.open(); return; }
    if (query === null) { this.pending.splice(0).forEach((text) => this.logReply(text, "could not obtain a WebSocket ticket; try again", "bad")); return; }
    const socket = new WebSocket(streamAddress(name) + query);
    socket.greeted = false;
    this.socket = socket;
    socket.onmessage = ({ data }) => {
      if (socket !== this.socket) return;
      if (!socket.greeted) {
        socket.greeted = true;
        this.pending.forEach((text) => socket.send(text));
        return;
      }
      this.onReply(data);
    };
    socket.onclose = (event) => {
      if (socket !== this.socket) return;
      this.socket = null;
      const unacknowledged = this.pending.splice(0);
      unacknowledged.forEach((text) => this.logReply(text, `${event.code} ${closeReason(event)}`, "bad"));
    };
  }

  close() {
    this.name = null;
    if (this.socket) closeSocket(this.socket);
    this.socket = null;
    this.pending = [];
  }

  onReply(data) {
    const text = this.pending.shift() ?? "";
    let reply = {};
    try { reply = JSON.parse(data); } catch { /* display the raw reply */ }
    if (Array.isArray(reply.ok)) {
      const offsets = reply.ok.length > 1 ? `offsets ${reply.ok[0]} to ${reply.ok.at(-1)}` : `offset ${reply.ok[0]}`;
      const outcome = reply.ok[0] === null ? "sent to connected subscribers" : `stored at ${offsets}`;
      this.logReply(text, reply.ok.length ? outcome : "no rows", "good");
    } else {
      this.logReply(text, [String(reply.error ?? data).replaceAll("_", " "), reply.detail].filter(Boolean).join(": "), "bad");
    }
  }

  logReply(text, outcome, tone) {
    const list = byId("publish-replies");
    list.prepend(el("li", { "data-tone": tone }, el("span", { text: outcome }), el("code", { text: text.length > 200 ? `${text.slice(0, 200)}…` : text })));
    while (list.children.length > MAX_REPLIES) list.lastChild.remove();
    setText(byId("announcer"), outcome);
  }
}
