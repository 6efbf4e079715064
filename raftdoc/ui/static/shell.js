/**
 * The frame around all pages: navigation, a one-line health summary, and the current user.
 *
 * A page is a module in `pages/` that exports `open(view, signal, address)`. It fills `view`, and must cancel its requests,
 * timers and subscriptions when `signal` aborts, which happens when the address changes.
 *
 * @typedef {import("./core/router.js").Address} Address
 * @typedef {{open: (view: HTMLElement, signal: AbortSignal, address: Address) => void | Promise<void>}} Page
 * @typedef {object} Entry
 * @property {string} name the first segment of its address
 * @property {string} title
 * @property {import("./core/icons.js").IconName} icon
 * @property {() => Promise<Page>} load
 */

import * as api from "./core/api.js";
import * as store from "./core/store.js";
import { h, loading, show } from "./core/dom.js";
import { icon } from "./core/icons.js";
import { address, go, link, markDisplayed, restoreAddress, setUnsavedCheck, unsavedWarning } from "./core/router.js";
import { confirm, notifyProblem, problemBox, setNotificationRegion } from "./widgets/dialog.js";
import { loginPage, logOut, promptForLogin, refreshUser } from "./login.js";

/** @type {Entry[]} */
const PAGES = [
  { name: "cluster", title: "Cluster", icon: "cluster", load: () => import("./pages/cluster.js") },
  { name: "data", title: "Data", icon: "data", load: () => import("./pages/data.js") },
  { name: "query", title: "Query", icon: "query", load: () => import("./pages/query.js") },
  { name: "live", title: "Live", icon: "live", load: () => import("./pages/live.js") },
  { name: "members", title: "Members", icon: "members", load: () => import("./pages/members.js") },
  { name: "operations", title: "Operations", icon: "operations", load: () => import("./pages/operations.js") },
];

const CLUSTER_POLL_MS = 5_000;
const HEALTH_POLL_MS = 10_000;
/** Report the node as unreachable after this long. If a node hangs or the network drops its packets, requests never fail. */
const SILENCE_MS = 15_000;
const THEMES = ["system", "light", "dark"];

/** @param {HTMLElement} body */
export async function openShell(body) {
  applyTheme(theme());
  const notes = h("div", { class: "notes", role: "status" });
  setNotificationRegion(notes);
  const frame = h("div", { class: "frame" });
  frame.append(h("main", { class: "alone" }, loading()));
  body.replaceChildren(frame, notes);
  api.onLoginRequired(promptForLogin);
  await loadCurrentUser(frame);
  const main = h("main", { id: "main", tabindex: "-1" });
  frame.replaceChildren(
    h("button", { class: "skip", type: "button", onclick: () => main.focus() }, "Skip to the content"),
    topBar(),
    navigation(),
    h("div", { class: "banner", role: "alert" }),
    main,
  );
  store.watch(["isConnected", "staleReason", "cluster"], null, (state) => drawBanner(/** @type {Element} */ (frame.querySelector(".banner")), state));
  const forever = new AbortController().signal;
  api.poll(CLUSTER_POLL_MS, forever, refreshCluster);
  api.poll(HEALTH_POLL_MS, forever, refreshHealth);
  api.poll(CLUSTER_POLL_MS, forever, refreshUser);
  // The user may come from a tab with a new login. The poll reports a failure.
  addEventListener("focus", () => refreshUser().catch(() => {}));
  followAddress(main);
}

async function refreshCluster() {
  try {
    store.set({ cluster: await api.get("/v1/cluster", { silenceMs: SILENCE_MS }), clusterError: null });
  } catch (error) {
    // Keep the last response for its names and addresses, but mark it as stale: it no longer shows which nodes are up.
    if (error instanceof api.Problem) store.set({ clusterError: error.message });
    throw error;
  }
}

export async function refreshHealth() {
  try {
    store.set({ health: await api.get("/v1/diagnostics/health") });
  } catch (error) {
    // Clear a stale "All is well". If the node is unreachable, the banner reports that instead.
    if (error instanceof api.Problem && error.status !== 0) store.set({ health: null });
    throw error;
  }
}

/** Load the current user. Show the login until there is one. @param {HTMLElement} frame */
async function loadCurrentUser(frame) {
  for (;;) {
    try {
      return await refreshUser({ noLogin: true });
    } catch (error) {
      if (!(error instanceof api.Problem)) throw error;
      if (error.status === 401) await loginPage(frame);
      else {
        frame.replaceChildren(h("main", { class: "alone" }, h("h1", null, "raftdoc"), problemBox(error), h("p", null, "Trying again…")));
        await api.sleep(2_000);
      }
    }
  }
}

/** Open the page that the address names, now and whenever it changes. @param {HTMLElement} main */
function followAddress(main) {
  let leave = new AbortController();
  const open = async () => {
    const warning = unsavedWarning();
    if (warning) {
      const wanted = location.hash;
      restoreAddress();
      const isSure = await confirm({ title: warning.title, text: h("p", null, warning.text), action: "Leave" });
      if (!isSure) return;
      setUnsavedCheck(null);
      go(wanted);
      return;
    }
    markDisplayed();
    leave.abort();
    leave = new AbortController();
    const { signal } = leave;
    const now = address();
    const entry = PAGES.find((page) => page.name === now.page) ?? PAGES[0];
    document.title = `${[...now.path].reverse().concat(entry.title).join(" · ")} · raftdoc`;
    for (const each of document.querySelectorAll(".nav a")) {
      if (each.getAttribute("data-page") === entry.name) each.setAttribute("aria-current", "page");
      else each.removeAttribute("aria-current");
    }
    const view = h("div", { class: `page page-${entry.name}` }, loading());
    try {
      const page = await entry.load();
      if (signal.aborted) return;
      main.replaceChildren(view);
      main.scrollTo(0, 0);
      await page.open(view, signal, now);
    } catch (error) {
      if (signal.aborted) return;
      main.replaceChildren(view);
      view.replaceChildren(h("h1", null, entry.title), problemBox(error));
      if (!(error instanceof api.Problem)) throw error;
    }
  };
  addEventListener("hashchange", open);
  addEventListener("beforeunload", (event) => {
    if (unsavedWarning()) event.preventDefault();
  });
  open();
}

function navigation() {
  return h(
    "nav",
    { class: "nav", "aria-label": "Pages" },
    PAGES.map((page) => h("a", { href: link(page.name), "data-page": page.name }, icon(page.icon), h("span", null, page.title))),
  );
}

function topBar() {
  const name = h("span", { class: "cluster-name" });
  const health = h("div", { class: "health" });
  const user = h("div", { class: "user" });
  store.watch(["cluster"], null, ({ cluster }) => show(name, cluster?.cluster_id ?? ""));
  store.watch(["health", "cluster", "clusterError", "isConnected"], null, (state) => show(health, healthLink(state)));
  store.watch(["me"], null, ({ me }) =>
    show(
      user,
      me?.user && h("span", { class: "user-name" }, me.user),
      me?.credential === "session" && h("button", { type: "button", class: "quiet", onclick: () => logOut().catch(notifyProblem) }, "Log out"),
    ),
  );
  return h("header", { class: "top" }, h("a", { class: "brand", href: link("cluster") }, "raftdoc"), name, health, user, themeButton());
}

/** @param {Readonly<store.State>} state */
function healthLink({ health, cluster, clusterError, isConnected }) {
  if (!isConnected) return stateLink("warning", "No connection");
  if (clusterError) return stateLink("warning", "The state of the cluster is not known");
  if (!health && !cluster) return null;
  const lost = cluster?.members.filter((/** @type {any} */ member) => !member.alive).length;
  const status = health?.status ?? (lost ? "warning" : "ok");
  const worst = health?.findings.find((/** @type {any} */ finding) => finding.severity !== "notice");
  const text = status === "ok" ? store.calmSummary() : (worst?.text ?? `${lost} of ${cluster?.members.length} nodes do not answer`);
  return stateLink(status, text);
}

/** @param {string} status @param {string} text */
function stateLink(status, text) {
  return h("a", { href: link("cluster"), class: `state state-${status}` }, h("span", { class: "dot" }), h("span", { class: "state-text" }, text));
}

/**
 * @param {Element} banner
 * @param {Readonly<store.State>} state
 */
function drawBanner(banner, { isConnected, staleReason, cluster }) {
  const others = (cluster?.members ?? []).filter((/** @type {any} */ member) => member.id !== cluster.node && member.alive && member.http);
  show(
    banner,
    isConnected && staleReason && h("span", null, `This page shows an earlier state: ${staleReason}`),
    !isConnected && [
      h("span", null, `${cluster?.node ?? "This node"} does not answer. The page continues as soon as it does.`),
      others.length > 0 && h("span", null, " This page is also at ", others.map((/** @type {any} */ member, /** @type {number} */ index) => [index ? ", " : "", h("a", { href: `${member.http}/ui/${location.hash}` }, member.id)]).flat(), "."),
    ],
  );
}

// Light and dark -------------------------------------------------------------------------------------

function theme() {
  return localStorage.getItem("raftdoc-theme") ?? "system";
}

/** @param {string} name */
function applyTheme(name) {
  if (name === "system") document.documentElement.removeAttribute("data-theme");
  else document.documentElement.setAttribute("data-theme", name);
}

function themeButton() {
  const button = h("button", { type: "button", class: "quiet theme" });
  const draw = () => {
    show(button, icon("theme"));
    button.setAttribute("aria-label", `Colours: ${theme()}`);
    button.title = `Colours: ${theme()}`;
  };
  button.onclick = () => {
    localStorage.setItem("raftdoc-theme", THEMES[(THEMES.indexOf(theme()) + 1) % THEMES.length]);
    applyTheme(theme());
    draw();
  };
  draw();
  return button;
}
