/** Shows what each database and user uses of the cluster. */

import * as api from "../../core/api.js";
import * as store from "../../core/store.js";
import { h, show } from "../../core/dom.js";
import { bytes, compactNumber, count, duration, groupName } from "../../core/format.js";
import { address, link, replaceAddress } from "../../core/router.js";
import { namespaceLink, scrollableTable, unreachableWarning } from "./common.js";

const POLL_MS = 3_000;
const ROWS_MAX = 50;
const COLUMNS = ["#CPU", "#Requests", "#Documents read", "#Documents written", "~#Received", "~#Sent"];
const PERIODS = [
  ["per_s", "Per second"],
  ["total", "Total"],
];

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function open(view, signal) {
  let period = address().query.period === "total" ? "total" : "per_s";
  /** @type {any} */
  let usage;
  const choose = (/** @type {string} */ chosen) => {
    period = chosen;
    replaceAddress(link("operations", ["usage"], { period }));
    draw();
  };
  const draw = () =>
    show(
      view,
      h(
        "div",
        { class: "tools" },
        h("div", { class: "switch" }, PERIODS.map(([key, title]) => h("button", { type: "button", "aria-pressed": String(key === period), onclick: () => choose(key) }, title))),
        h("p", { class: "muted" }, period === "total" ? "Summed over all nodes, since each node started." : "Summed over all nodes, as means over about ten seconds. CPU is in percent of one core."),
      ),
      unreachableWarning(usage.unreachable),
      usageTable("Database", usage.databases, period, (row) => (row.database === null ? h("span", { class: "muted" }, groupName(row.group, null)) : namespaceLink(row))),
      usageTable("User", usage.users, period, (row) => row.user),
      usage.databases.length + usage.users.length === 0 && h("p", { class: "empty" }, `No database${store.visibilitySuffix()} has been used since the nodes started.`),
    );
  await api.loadAndPoll(POLL_MS, signal, async () => {
    usage = await api.get("/v1/diagnostics/usage", { signal });
    draw();
  });
}

/**
 * @param {string} kind
 * @param {any[]} rows
 * @param {string} period
 * @param {(row: any) => import("../../core/dom.js").Children} name
 */
function usageTable(kind, rows, period, name) {
  if (!rows.length) return null;
  const busiest = rows.toSorted((one, other) => other[period].cpu_s - one[period].cpu_s).slice(0, ROWS_MAX);
  return h(
    "section",
    { class: "usage", "data-key": kind },
    scrollableTable(
      `Usage by ${kind.toLowerCase()}`,
      [kind, ...COLUMNS],
      busiest.map((row) => ({ key: String(row.group ?? row.user), cells: [name(row), ...amountCells(row[period], period === "total")] })),
    ),
    rows.length > ROWS_MAX && h("p", { class: "muted" }, `These are the ${ROWS_MAX} busiest of ${count(rows.length)}. The command raftdoc top --once lists all.`),
  );
}

/** @param {any} amounts @param {boolean} isTotal */
function amountCells(amounts, isTotal) {
  const cpu = amounts.cpu_s === null ? "–" : isTotal ? duration(1000 * amounts.cpu_s) : `${(100 * amounts.cpu_s).toFixed(1)} %`;
  const counts = [amounts.requests, amounts.documents_read, amounts.documents_written].map((each) => (isTotal || each === null || each >= 100 ? count(each) : compactNumber(each)));
  return [cpu, ...counts, bytes(Math.round(amounts.bytes_received)), bytes(Math.round(amounts.bytes_sent))];
}
