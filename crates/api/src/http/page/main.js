// Entry point: maps the URL fragment to a page. A page has a `node`, its menu `section` and `enter(route)`, and optionally `leave()`,
// `onSample(sample)` and `render()`. Only the current page sends requests.

const viewDependencies = {
  session, runAdmin, confirmDialog, byId, setText, setStatus, setNotice, setDetails, showToast, streamHref, streamLink,
  pluralize, formatBytes, formatInstant, timeParameter,
};
const pages = {
  overview: new OverviewPage(), streams: new StreamsPage(), create: new CreatePage(),
  "create-view": new CreateViewPage(viewDependencies), stream: new StreamPage(viewDependencies),
  sql: new SqlPage(), connections: new ConnectionsPage(), access: new AccessPage(), missing: { node: byId("view-missing"), enter() {} },
};
let currentPage = null;
const accessPoller = new Poller(ACCESS_POLL_MS, () => session.refresh());

/** Parses a fragment such as `#/streams?q=btc` or `#/streams/trades/history` into {page, query, name, tab}. */
function parseRoute(fragment) {
  const [, path, query] = /^#?([^?]*)\??(.*)$/.exec(fragment);
  let segments;
  try { segments = path.replace(/\/$/, "").split("/").map(decodeURIComponent); } catch { return { page: pages.missing }; }
  const [root, section = "overview", name, tab = "details", ...rest] = segments;
  // `#NAME` is short for the stream's page.
  if (root !== "") return segments.length === 1 ? { page: pages.stream, name: root, tab: "details" } : { page: pages.missing };
  if (section === "streams" && name !== undefined && STREAM_TABS.includes(tab) && !rest.length) return { page: pages.stream, name, tab };
  const exists = name === undefined && ["overview", "streams", "create", "create-view", "sql", "connections", "access"].includes(section);
  return { page: exists ? pages[section] : pages.missing, query: new URLSearchParams(query) };
}

/** Shows the page of the current address. `byUser` moves the focus to the heading of a new page, as loading a document would. */
function navigate(byUser) {
  const route = parseRoute(location.hash), { page } = route;
  const isNewPage = page !== currentPage || page.name !== route.name;
  confirmDialog.close();
  if (page !== currentPage) currentPage?.leave?.();
  currentPage = page;
  for (const { node } of Object.values(pages)) node.hidden = node !== page.node;
  for (const link of byId("menu").children) setAttribute(link, "aria-current", link.dataset.section === page.section && "page");
  page.enter(route);
  page.render?.();
  const heading = page.node.querySelector("h1");
  document.title = `${heading.textContent} · streamcast-uring`;
  if (byUser && isNewPage) {
    scrollTo(0, 0);
    heading.focus({ preventScroll: true });
  }
}

samples.onSample = (sample) => {
  if (sample) currentPage?.onSample?.(sample);
  if (!document.hidden) currentPage?.render?.();
};
session.onChange(() => {
  currentPage?.leave?.();
  currentPage = null;
  confirmDialog.close();
  accessPoller.stop();
  if (session.locked) return;
  accessPoller.start();
  samples.restart();
  navigate(false);
});
addEventListener("hashchange", () => session.locked || navigate(true));
document.addEventListener("visibilitychange", () => document.hidden || currentPage?.render?.());
byId("skip").addEventListener("click", (event) => {
  event.preventDefault();
  (currentPage?.node.querySelector("h1") ?? byId("signin-name")).focus();
});
session.start();
