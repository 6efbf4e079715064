/** Edits where a database has its replicas and leaders. */

import * as api from "../../core/api.js";
import { h, uniqueId } from "../../core/dom.js";
import { notify, openForm } from "../../widgets/dialog.js";

const REPLICAS_MAX = 7;

/**
 * Open the form. It sends only the fields that the user has changed, so the others keep following the cluster's default.
 *
 * @param {string} name
 * @param {AbortSignal} signal
 */
export async function openPlacementForm(name, signal) {
  const [database, cluster] = await Promise.all([api.get(api.path("dbs", name), { signal }), api.get(api.path("cluster"), { signal })]);
  const own = database.placement ?? {};
  const effective = database.effective_placement ?? {};
  /** @type {(string | null)[]} */
  const labels = cluster.members.map((/** @type {any} */ member) => member.region);
  // Include the regions that have lost their nodes, so that the user can take them out.
  const named = [...labels, ...(own.regions ?? []), own.leader_region, ...Object.keys(own.read_replicas ?? {})];
  /** @type {string[]} */
  const regions = [...new Set(named.filter(Boolean))].sort();

  const replicas = h("input", { id: uniqueId("replicas"), type: "number", min: 1, max: REPLICAS_MAX, value: own.replicas ?? "", placeholder: "Default", autofocus: true });
  const leader = h("select", { id: uniqueId("leader") }, h("option", { value: "" }, "Default"), regions.map((region) => h("option", { value: region }, region)));
  leader.value = own.leader_region ?? "";
  const rows = regions.map((region) => ({
    region,
    voters: h("input", { type: "checkbox", checked: Boolean(own.regions?.includes(region)), "aria-label": `Voters in ${region}` }),
    readers: h("input", { type: "number", min: 0, value: own.read_replicas ? (own.read_replicas[region] ?? 0) : "", placeholder: "Default", "aria-label": `Read replicas in ${region}` }),
  }));

  function read() {
    const allowed = rows.filter((row) => row.voters.checked).map((row) => row.region);
    const counts = rows.filter((row) => row.readers.value !== "").map((row) => [row.region, Number(row.readers.value)]);
    return {
      replicas: replicas.value ? Number(replicas.value) : null,
      regions: allowed.length ? allowed : null,
      leader_region: leader.value || null,
      read_replicas: counts.length ? Object.fromEntries(counts) : null,
    };
  }

  /** @type {Record<string, unknown>} */
  const before = read();
  openForm({
    title: `Placement of ${name}`,
    action: "Save",
    content: [
      h("p", null, `Now: ${describe(effective, database.replicas.length)}. An empty field follows the cluster's default. Saving moves, adds or deletes replicas to match.`),
      h("label", { class: "field", for: replicas.id }, "Replicas", replicas, h("small", null, "The voters of each shard. Three survive one failure, and five survive two.")),
      ...(regions.length
        ? [h("label", { class: "field", for: leader.id }, "Leader region", leader, h("small", null, "Writes are fastest from there.")), regionTable(rows)]
        : [h("p", null, "No node has the setting region.")]),
    ],
    submit: async () => {
      const changed = Object.entries(read()).filter(([field, value]) => JSON.stringify(value) !== JSON.stringify(before[field]));
      if (!changed.length) return;
      await api.change("PATCH", api.path("dbs", name), { placement: Object.fromEntries(changed) });
      notify(`The placement of ${name} is saved. Its replicas and leaders move in the background.`);
    },
  });
}

/** @param {{region: string, voters: HTMLElement, readers: HTMLElement}[]} rows */
function regionTable(rows) {
  return h(
    "table",
    { class: "plain" },
    h("thead", null, h("tr", null, ["Region", "Allow voters", "Read replicas"].map((title) => h("th", { scope: "col" }, title)))),
    h("tbody", null, rows.map((row) => h("tr", null, h("th", { scope: "row" }, row.region), h("td", null, row.voters), h("td", null, row.readers)))),
  );
}

/**
 * @param {any} placement
 * @param {number} present the number of replicas, for a database without any placement
 */
function describe(placement, present) {
  const count = placement.replicas ?? present;
  return [
    `${count} ${count === 1 ? "replica" : "replicas"} ${placement.regions ? `in ${placement.regions.join(", ")}` : "anywhere"}`,
    ...(placement.leader_region ? [`leaders in ${placement.leader_region}`] : []),
    ...Object.entries(placement.read_replicas ?? {}).map(([region, number]) => `${number} for reads in ${region}`),
  ].join("; ");
}
