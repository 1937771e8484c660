// The list of connections, for the whole broker or for one stream.

const CONNECTIONS_POLL_MS = 2000, MAX_SHOWN_CONNECTIONS = 200;

/** The id of a named cursor is `STREAM/NAME`, followed by `@PRINCIPAL` if it has an owner. */
const cursorName = ({ id, stream, principal }) => id.slice(stream.length + 1, principal ? -principal.length - 1 : undefined);

/** A connection's address, or a named cursor's name. */
const peerOf = (item) => (item.role === "cursor" ? cursorName(item) : item.address);

/** The wording for ending an entry of the list. A named cursor is deleted, not closed. */
function removalOf(item) {
  const { role, address, stream } = item;
  return role === "cursor" ? {
    verb: "Delete", noun: "cursor", done: "Deleted the cursor.",
    effect: `The position of ${cursorName(item)} in ${displayName(stream)} is lost, unless a running consumer stores it again.`,
  } : {
    verb: "Close", noun: "connection", done: "Closed the connection.",
    effect: `The ${role} ${address ? `at ${address} ` : ""}is disconnected from ${displayName(stream)}. It may reconnect.`,
  };
}

class ConnectionsPanel {
  constructor(parent, showsStream) {
    Object.assign(this, { stream: null, listing: null, problem: "" });
    this.poller = new Poller(CONNECTIONS_POLL_MS, (isCurrent) => this.load(isCurrent));
    this.search = el("input", { type: "search", spellcheck: "false", autocapitalize: "none", placeholder: "Address, principal, role or stream", input: () => this.render() });
    this.count = el("p");
    const table = el("table", { class: "grid cards" });
    parent.append(el("section", { class: "panel", "aria-label": "Connections" },
      el("div", { class: "controls toolbar", role: "search" }, el("label", { class: "grow", text: "Search" }, this.search)),
      el("div", { class: "scroll" }, table), el("footer", {}, this.count)));
    this.table = new KeyedTable(table, [
      ...showsStream ? [{ title: "Stream", class: "wrap", make: (id, item) => streamLink(item.stream) }] : [],
      { title: "Address", class: "code", text: (item) => peerOf(item) ?? "–" },
      { title: "Role", text: (item) => item.role },
      { title: "Principal", class: "wrap", text: (item) => item.principal ?? "–" },
      { title: "Filter", class: "code wrap", text: (item) => (item.filter ? formatCell(item.filter) : "–") },
      { title: "Offset", number: true, text: (item) => formatCount(item.offset) },
      { title: "Lag", number: true, fill: (cell, item) => fillLag(cell, item.lag) },
      { title: "", number: true, make: (id, item) => el("button", {
        type: "button", class: "small", text: removalOf(item).verb, "aria-label": `${removalOf(item).verb} ${item.role} ${peerOf(item) ?? id}`,
        click: () => this.confirmClose(item),
      }), fill: (cell) => {
        const denial = session.adminDenialReason("control.mutate", "*");
        cell.firstChild.disabled = denial !== "";
        setAttribute(cell.firstChild, "title", denial && `Closing ${denial}.`);
      } },
    ]);
  }

  /** Starts listing the connections of a stream, or of all streams if `stream` is undefined. */
  show(stream) {
    if (stream === this.stream) return;
    Object.assign(this, { stream, listing: null, problem: "" });
    this.search.value = "";
    const denial = session.adminDenialReason("control.read", stream ?? "*");
    if (denial) this.problem = `Listing connections ${denial}.`;
    else this.poller.start();
    this.render();
  }

  close() {
    this.poller.stop();
    this.stream = null;
  }

  async load(isCurrent) {
    const response = await readAdmin("connections", { stream: this.stream });
    if (!isCurrent()) return;
    this.listing = response.status === 200 ? response.body : null;
    this.problem = this.listing ? "" : `Cannot list the connections: ${errorText(response)}`;
    this.render();
  }

  render() {
    const { connections = [], total: count = 0 } = this.listing ?? {}, search = this.search.value.trim().toLowerCase();
    const matching = connections.filter((item) => [peerOf(item), item.principal, item.role, item.stream].some((text) => text?.toLowerCase().includes(search)));
    const shown = matching.slice(0, MAX_SHOWN_CONNECTIONS);
    // Keep the order while the user points at the table or has the focus in it, so that a button does not move away.
    if (this.table.body.matches(":hover, :focus-within")) {
      const position = ({ id }) => this.table.rows.get(id)?.node.sectionRowIndex ?? MAX_SHOWN_CONNECTIONS;
      shown.sort((one, other) => position(one) - position(other));
    }
    this.table.update(shown, (item) => item.id, this.problem || (!this.listing ? "Loading…" : count ? "No connection matches." : "No connections."));
    const denial = session.adminDenialReason("control.mutate", "*");
    setText(this.count, [
      `${shown.length < count ? `${formatCount(shown.length)} of ` : ""}${pluralize(count, "connection")}, largest lag first`,
      search && connections.length < count && `searching only the first ${formatCount(connections.length)}`,
      denial && `closing one ${denial}`,
    ].filter(Boolean).join(" · "));
    this.count.parentElement.hidden = count === 0;
  }

  confirmClose(item) {
    const { verb, noun, effect, done } = removalOf(item);
    confirmDialog.open({ title: `${verb} this ${noun}?`, text: [effect], button: `${verb} ${noun}`, danger: true, run: async () => {
      const { error } = await runAdmin("disconnect", { id: item.id });
      if (this.stream !== null) this.poller.start();
      if (!error) showToast(done);
      return error;
    } });
  }
}

class ConnectionsPage {
  constructor() {
    Object.assign(this, { node: byId("view-connections"), section: "connections" });
    this.panel = new ConnectionsPanel(this.node, true);
  }

  enter() { this.panel.show(undefined); }

  leave() { this.panel.close(); }
}
