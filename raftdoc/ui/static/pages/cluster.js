/** The Cluster page: health, the placement of replicas, and plots of the last hour. */

import * as api from "../core/api.js";
import * as store from "../core/store.js";
import { h, show } from "../core/dom.js";
import { bytes, compactNumber, count, documentBytes, duration, groupName, pluralize } from "../core/format.js";
import { fetchHistory, latest } from "../core/history.js";
import { link } from "../core/router.js";
import { Plot } from "../widgets/plot.js";

const HISTORY_MS = 10_000;
const HOUR_MS = 3_600_000;
const SPAN_MIN_MS = 300_000;
const ROWS_MAX = 40;
/** Show a follower's lag from this many entries on. A smaller lag is normal, because entries are always in flight. */
const LAG_WARNING_ENTRIES = 1_000;

/** @type {[string, string, (value: number) => string][]} */
const PLOTS = [
  ["Reads per second", "reads_per_s", compactNumber],
  ["Queries per second", "queries_per_s", compactNumber],
  ["Writes per second, in documents", "writes_per_s", compactNumber],
  ["Failed answers per second", "errors_per_s", compactNumber],
  ["Read latency, p99", "read_p99_ms", duration],
  ["Query latency, p99", "query_p99_ms", duration],
  ["Write latency, p99", "write_p99_ms", duration],
  ["Delay of the event loop", "loop_lag_ms", duration],
  ["To write the log to disk takes", "fsync_ms", duration],
  ["CPU, in cores", "processor", compactNumber],
  ["Memory", "memory_bytes", bytes],
  ["Data on disk", "disk_bytes", bytes],
  ["Written to the log per second", "log_bytes_per_s", bytes],
];

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export function open(view, signal) {
  const state = h("section", { class: "state-now", "aria-live": "polite" });
  const map = h("section", { class: "part" });
  const plots = PLOTS.map(([title, series, format]) => ({ series, plot: new Plot(title, format, signal) }));
  const span = h("h2");
  const hour = h("section", { class: "part" }, span, h("div", { class: "plots" }, plots.map(({ plot }) => plot.element)));
  hour.hidden = true;
  view.replaceChildren(state, h("div", { class: "cluster-parts" }, map, hour));
  /** @type {Map<string, import("../core/history.js").NodeHistory>} */
  let past = new Map();
  let areAllShown = false;
  const drawMap = () => {
    const { cluster, health, clusterError, isConnected } = store.get();
    if (clusterError || !isConnected) return void show(map);
    if (!cluster) return;
    const more = () => {
      areAllShown = true;
      drawMap();
    };
    show(map, h("h2", null, "Nodes and data"), clusterMap(cluster, health, past, areAllShown ? Infinity : ROWS_MAX, more));
  };
  store.watch(["health", "cluster", "clusterError", "isConnected"], signal, (now) => {
    show(state, healthSummary(now));
    drawMap();
  });
  api.poll(HISTORY_MS, signal, async () => {
    past = await fetchHistory(signal);
    const until = Math.max(0, ...[...past.values()].map(({ times }) => times.at(-1) ?? 0));
    if (!until) return;
    // Recently started nodes have little history, so shorten the time axis to fill the width.
    const begin = Math.min(...[...past.values()].map(({ times }) => times[0] ?? until));
    const from = Math.max(until - HOUR_MS, Math.min(begin, until - SPAN_MIN_MS));
    span.textContent = until - from > HOUR_MS - SPAN_MIN_MS ? "The last hour" : `The last ${pluralize(Math.round((until - from) / 60_000), "minute")}`;
    for (const { series, plot } of plots) {
      const lines = [...past].map(([name, node]) => ({ name, places: node.times, values: node.series[series] ?? [] }));
      plot.draw(lines, from, until);
    }
    hour.hidden = false;
    drawMap();
  });
}

/** Render the cluster's problems and their remedies. @param {Readonly<store.State>} state */
function healthSummary({ health, cluster, clusterError, isConnected }) {
  if (clusterError || !isConnected) {
    const help = "Ask another node, or run raftdoc diagnostics health; if the node lets no user in, with --secret-file.";
    return [h("h1", null, "The state of the cluster is not known"), h("p", null, clusterError), h("p", { class: "muted" }, help)];
  }
  if (!cluster) return h("h1", null, "Asking the cluster…");
  const lost = cluster.members.filter((/** @type {any} */ member) => !member.alive);
  const findings = health?.findings ?? lost.map((/** @type {any} */ { id }) => ({ code: "node_gone", node: id, severity: "critical", text: `${id} does not answer.` }));
  const serious = findings.filter((/** @type {any} */ finding) => finding.severity !== "notice").length;
  const databases = new Set(cluster.groups.map((/** @type {any} */ group) => group.database).filter(Boolean)).size;
  const areAll = !store.hidesDatabases();
  const catalog = cluster.groups.find((/** @type {any} */ group) => group.id === 0);
  const isOld = catalog?.replicas.some((/** @type {any} */ replica) => replica.applied_index > catalog.commit_index);
  return [
    h("h1", null, serious ? `${pluralize(serious, "thing needs", "things need")} attention` : store.calmSummary()),
    h("p", { class: "muted" }, `${pluralize(cluster.members.length, "node")}, ${pluralize(databases, "database")}${areAll ? "" : " that you may see"}. `, databases === 0 && areAll && h("a", { href: link("data") }, "Create the first database")),
    isOld && h("p", null, "This view is old: the node may show dropped databases and miss new ones. Ask another node."),
    findings.length > 0 && h("ul", { class: "findings" }, findings.map(findingRow)),
  ];
}

/** @param {any} finding */
function findingRow({ severity, text, help, node, database, code }) {
  return h(
    "li",
    { class: `finding finding-${severity}`, "data-key": `${code}-${node}-${database}` },
    h("strong", null, text),
    help && h("p", null, help),
  );
}

/**
 * Render a table with one column per node: the node's state, followed by its replica of each database.
 *
 * @param {any} cluster
 * @param {any} health
 * @param {Map<string, import("../core/history.js").NodeHistory>} past
 * @param {number} rowsMax
 * @param {() => void} more
 */
function clusterMap(cluster, health, past, rowsMax, more) {
  const nodes = cluster.members.filter((/** @type {any} */ member) => member.state !== "removed").sort(compareLocality);
  const hasReadReplicas = cluster.groups.some((/** @type {any} */ group) => group.read_replicas);
  const healthByNode = new Map((health?.nodes ?? []).map((/** @type {any} */ node) => [node.node, node]));
  const groups = [...cluster.groups].sort((one, other) => Number(one.database === null) - Number(other.database === null) || String(one.database).localeCompare(String(other.database)) || (one.part ?? -1) - (other.part ?? -1));
  /**
   * @param {string} name
   * @param {(node: any) => import("../core/dom.js").Children} cell
   */
  const row = (name, cell) => h("tr", { "data-key": name, class: `row-${name.toLowerCase().replaceAll(" ", "-")}` }, h("th", { scope: "row" }, name), nodes.map((/** @type {any} */ node) => h("td", null, cell(node))));
  const age = (/** @type {any} */ node) => healthByNode.get(node.id)?.started_ms;
  return [
    h(
      "div",
      { class: "scroll", tabindex: "0", role: "region", "aria-label": "Nodes and data" },
      h(
        "table",
        { class: "map" },
        h("thead", null, localityRow("Region", nodes, ["region"]), localityRow("Zone", nodes, ["region", "zone"]), h("tr", null, h("td"), nodes.map((/** @type {any} */ node) => h("th", { scope: "col" }, h("span", { class: `dot ${node.alive ? "" : "dot-bad"}` }), " ", node.id)))),
        h(
          "tbody",
          { class: "map-nodes" },
          row("State", (node) => (node.alive ? stateLabel(node.state) : h("span", { class: "bad" }, "does not answer"))),
          row("Address", (node) => h("span", { class: "muted" }, String(node.http ?? "–").replace(/^https?:\/\//, ""))),
          new Set(nodes.map((/** @type {any} */ node) => node.host)).size > 1 && row("Host", (node) => node.host ?? "–"),
          row("Release", (node) => node.version ?? "–"),
          healthByNode.size > 0 && row("Running for", (node) => (age(node) ? duration(Date.now() - age(node)) : "–")),
          healthByNode.size > 0 && row("Free disk", (node) => bytes(healthByNode.get(node.id)?.disk_free_bytes)),
          past.size > 0 && row("CPU", (node) => (node.alive ? percent(latest(past.get(node.id), "processor")) : "–")),
        ),
        h("tbody", { class: "map-data" }, groups.slice(0, rowsMax).map((group) => groupRow(group, nodes, sizeOf(group, groups)))),
      ),
    ),
    groups.length > rowsMax && h("button", { type: "button", onclick: more }, `Show all ${count(groups.length)}`),
    h("p", { class: "legend muted" }, h("span", { class: "replica leads" }), " leads, so it takes the writes ", h("span", { class: "replica" }), " has a copy", hasReadReplicas && [" ", h("span", { class: "replica reads" }), " is a read replica"], nodes.some((/** @type {any} */ node) => !node.alive) && [" ", h("span", { class: "replica lost" }), " cannot be reached"]),
    roundTripTable(nodes, health?.round_trips),
  ];
}

/**
 * @param {any} one
 * @param {any} other
 */
function compareLocality(one, other) {
  const compare = (/** @type {string} */ label) => (one[label] ?? "").localeCompare(other[label] ?? "");
  return compare("region") || compare("zone");
}

/**
 * Render a header row with one cell for each run of nodes that agree in `labels`, unless no node has the last label.
 *
 * @param {string} name
 * @param {any[]} nodes
 * @param {string[]} labels
 */
function localityRow(name, nodes, labels) {
  const shown = labels[labels.length - 1];
  if (!nodes.some((node) => node[shown])) return null;
  const starts = [...nodes.keys()].filter((at) => at === 0 || labels.some((label) => nodes[at][label] !== nodes[at - 1][label]));
  const cells = starts.map((start, at) => h("th", { scope: "col", colspan: String((starts[at + 1] ?? nodes.length) - start) }, h("div", null, nodes[start][shown] ?? "–")));
  return h("tr", { class: "map-locality" }, h("th", { scope: "row" }, name), cells);
}

/**
 * @param {any[]} nodes
 * @param {{regions: string[], ms: number}[] | undefined} roundTrips
 */
function roundTripTable(nodes, roundTrips) {
  const regions = [...new Set(nodes.map((node) => node.region).filter(Boolean))];
  if (regions.length < 2 || !roundTrips) return null;
  const cell = (/** @type {string} */ from, /** @type {string} */ to) => {
    if (from === to) return h("span", { class: "muted" }, "–");
    const found = roundTrips.find((each) => each.regions.includes(from) && each.regions.includes(to));
    return found ? `${Math.round(found.ms)} ms` : h("span", { class: "bad" }, "no link");
  };
  const head = h("tr", null, h("th", { scope: "col" }, "Round trip"), regions.map((region) => h("th", { scope: "col" }, region)));
  const rows = regions.map((from) => h("tr", null, h("th", { scope: "row" }, from), regions.map((to) => h("td", null, cell(from, to)))));
  const table = h("table", { class: "map round-trips" }, h("thead", null, head), h("tbody", null, rows));
  return h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": "Round-trip times between regions" }, table);
}

/** @param {string} state */
function stateLabel(state) {
  return state === "member" ? "up" : state;
}

/** @param {number | null} cores */
function percent(cores) {
  return cores === null ? "–" : `${Math.round(100 * cores)} %`;
}

/**
 * Return the size of a shard's documents, or the total over all shards for a database row. Return null if it is unknown.
 *
 * @param {any} group
 * @param {any[]} groups
 * @returns {number | null}
 */
function sizeOf(group, groups) {
  const own = typeof group.part === "number" || group.database === null ? [group] : groups.filter(({ database }) => database === group.database);
  return documentBytes(own);
}

/**
 * @param {any} group
 * @param {any[]} nodes
 * @param {number | null} byteCount
 */
function groupRow(group, nodes, byteCount) {
  const size = byteCount !== null && h("span", { class: "muted" }, ` ${bytes(byteCount)}`);
  const isShard = group.part !== null && group.part !== undefined;
  const database = h("a", { href: link("data", [group.database]) }, group.database);
  const name = group.database === null ? h("span", { class: "muted" }, groupName(group.id, null)) : isShard ? h("span", { class: "map-shard" }, `shard ${group.part}`) : database;
  return h(
    "tr",
    { "data-key": `group-${group.id}` },
    h("th", { scope: "row" }, name, size, !group.leader && h("span", { class: "bad" }, " has no leader")),
    nodes.map((node) => h("td", null, replicaCell(group, node))),
  );
}

/**
 * @param {any} group
 * @param {any} node
 */
function replicaCell(group, node) {
  const found = group.replicas.find((/** @type {any} */ each) => each.node === node.id);
  if (!found) return null;
  const leads = group.leader === node.id;
  const isReadReplica = group.read_replicas?.includes(node.id);
  const copy = isReadReplica ? "has a read replica" : "has a copy";
  const behind = found.applied_index === null || found.applied_index === undefined ? 0 : group.commit_index - found.applied_index;
  return [
    h("span", { class: `replica ${leads ? "leads" : isReadReplica ? "reads" : ""} ${node.alive ? "" : "lost"}` }),
    h("span", { class: "hidden" }, leads ? "leads" : node.alive ? copy : `${copy} that cannot be reached`),
    behind >= LAG_WARNING_ENTRIES && h("span", { class: "warn" }, ` ${compactNumber(behind)} behind`),
  ];
}

