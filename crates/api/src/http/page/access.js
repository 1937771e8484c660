// The access page: the caller's grants and, with control.read, the policy's principals and API keys. Secrets are never shown.

const LIST_PAGE_SIZE = 1000, MAX_LIST_PAGES = 10;

/** Formats grants on one line. Stream patterns are omitted for actions that are granted on "*". */
function grantsText(grants) {
  const entries = Object.entries(grants);
  const streams = (patterns) => (patterns.includes("*") ? "" : ` on ${patterns.map((pattern) => (pattern === "/" ? "listings" : pattern)).join(", ")}`);
  return entries.length ? entries.map(([action, patterns]) => `${action}${streams(patterns)}`).join("; ") : "none";
}

class AccessPage {
  constructor() {
    Object.assign(this, { node: byId("view-access"), section: "access" });
    this.poller = new Poller(ACCESS_POLL_MS, (isCurrent) => this.load(isCurrent));
    const grants = { title: "Permissions", class: "wrap", text: (item) => grantsText(item.grants) };
    this.principals = new KeyedTable(byId("principals-table"), [
      { title: "Principal", text: (item) => item.name },
      { title: "Passwords", number: true, text: (item) => formatCount(item.passwords) },
      { title: "Keys", number: true, text: (item) => formatCount(item.keys) },
      grants,
    ], "The policy file defines no principals.");
    this.keys = new KeyedTable(byId("keys-table"), [
      { title: "Key", class: "code", text: (item) => item.id },
      { title: "Principal", text: (item) => item.name },
      { title: "Created", text: (item) => formatDate(item.created * 1000) },
      { title: "Expires", fill: (cell, item) => {
        setText(cell, item.expires === null ? "never" : `${formatDate(item.expires * 1000)}${item.expired ? ", expired" : ""}`);
        cell.classList.toggle("warning", item.expired);
      } },
      { title: "Granted to", text: (item) => (item.own_grants ? "key" : "principal") },
      grants,
    ], "No API keys. Create one with “streamcast-uring keys add NAME”.");
  }

  enter() {
    const { policy, principal, anonymous, expires, grants } = session.access;
    byId("access-lists").hidden = true;
    setDetails(byId("access-caller"), [
      ["Principal", anonymous ? "anonymous" : principal ?? "–"],
      ["Permissions", grantsText(grants)],
      ["Managing streams", !policy && (session.adminDenial || "allowed")],
      ["Expires", expires && formatInstant(expires * 1000)],
    ]);
    const notice = !policy ? "Authentication is disabled: any client that can reach this broker may read, publish and view statistics. Start the broker with --policy to require credentials."
      : !session.canOnAllStreams("control.read") ? "Listing principals and keys requires control.read on *."
        : session.adminDenial && `Listing principals and keys ${session.adminDenial}.`;
    setNotice(byId("access-notice"), notice);
    if (!notice) this.poller.start();
  }

  leave() { this.poller.stop(); }

  async load(isCurrent) {
    const [principals, keys] = [await this.fetchAll("principals"), await this.fetchAll("keys")];
    if (!principals || !keys || !isCurrent()) return;
    setNotice(byId("access-notice"), "");
    byId("access-lists").hidden = false;
    this.principals.update(principals.items, (item) => item.name);
    this.keys.update(keys.items, (item) => item.id);
    const issuers = principals.first.issuers.map((issuer) => issuer.issuer);
    const count = ({ items, more }, noun) => `${more ? "the first " : ""}${pluralize(items.length, noun)}`;
    setText(byId("principals-aside"), `${count(principals, "principal")}${issuers.length ? `; token issuers: ${issuers.join(", ")}` : ""}`);
    setText(byId("keys-aside"), count(keys, "key"));
  }

  /** Fetches up to MAX_LIST_PAGES pages of a control API listing. Returns null on an error. */
  async fetchAll(resource) {
    const items = [];
    let first = null, next = null;
    for (let page = 0; page < MAX_LIST_PAGES; page += 1) {
      const query = new URLSearchParams({ limit: LIST_PAGE_SIZE, ...(next === null ? {} : { after: next }) });
      const { status, body } = await session.request("GET", `${CONTROL_PATH}/${resource}?${query}`);
      if (status !== 200) { setNotice(byId("access-notice"), errorText({ status, body }), "bad"); return null; }
      first ??= body;
      items.push(...body[resource]);
      next = body.next;
      if (next === null) break;
    }
    return { first, items, more: next !== null };
  }
}
