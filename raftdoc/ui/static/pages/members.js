/** The Members page: add, drain and remove nodes, rebalance leaders, and finish an upgrade. */

import * as api from "../core/api.js";
import * as store from "../core/store.js";
import { h, show } from "../core/dom.js";
import { count, groupName, pluralize } from "../core/format.js";
import { confirm, notify, notifyProblem, openDialog, openForm } from "../widgets/dialog.js";

const POLL_MS = 2_000;

/** Maps a node's state to the kind of operation that is running on it. */
const OPERATIONS = /** @type {Record<string, string>} */ ({ draining: "drain", leaving: "remove" });

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function open(view, signal) {
  /** @type {Set<string>} the ids of the operations started from this page */
  const begun = new Set();
  const begin = async (/** @type {() => Promise<any>} */ act) => {
    try {
      const response = await act();
      if (response?.operation) begun.add(response.operation);
      await refresh();
    } catch (error) {
      notifyProblem(error);
    }
  };
  const refresh = async () => {
    const { members } = await api.get("/v1/cluster/members", { signal });
    const cluster = await api.get("/v1/cluster", { signal });
    store.set({ cluster });
    for (const { id, state } of members) if (OPERATIONS[state]) begun.add(`${OPERATIONS[state]}-${id}`);
    const operations = await Promise.all([...begun].map((id) => fetchOperation(id, signal)));
    show(
      view,
      h(
        "div",
        { class: "head" },
        h("h1", null, "Members"),
        h("div", { class: "buttons" }, h("button", { type: "button", onclick: () => confirmRebalance(begin) }, "Rebalance"), h("button", { type: "button", class: "main", onclick: () => showJoinCommand(members, cluster) }, "Add a node")),
      ),
      upgradeBox(cluster, begin),
      operationList(operations.filter(Boolean)),
      h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": "Nodes" }, memberTable(members, cluster, begin)),
      leaderSection(cluster, begin),
    );
  };
  await api.loadAndPoll(POLL_MS, signal, refresh);
}

/** @typedef {(act: () => Promise<any>) => Promise<void>} Begin */

/** @param {string} id @param {AbortSignal} signal */
async function fetchOperation(id, signal) {
  try {
    return await api.get(api.path("operations", id), { signal });
  } catch (error) {
    if (error instanceof api.Problem && error.status === 404) return null;
    throw error;
  }
}

/** @param {any[]} operations */
function operationList(operations) {
  if (!operations.length) return null;
  return h(
    "ul",
    { class: "operations", role: "status" },
    operations.map(({ id, state, detail, done, total }) =>
      h(
        "li",
        { "data-key": id },
        h("strong", null, id),
        state === "running" ? h("progress", { max: total || 1, value: done ?? 0, "aria-label": id }) : h("span", { class: state === "failed" ? "bad" : "muted" }, ` ${state}`),
        detail && h("span", { class: "muted" }, ` ${detail}`),
      ),
    ),
  );
}

/**
 * @param {any[]} members
 * @param {any} cluster
 * @param {Begin} begin
 */
function memberTable(members, cluster, begin) {
  const leads = (/** @type {string} */ id) => cluster.groups.filter((/** @type {any} */ group) => group.leader === id).length;
  return h(
    "table",
    { class: "plain" },
    h("thead", null, h("tr", null, ["Node", "State"].map((title) => h("th", { scope: "col" }, title)), ["Address", "Host", "Release"].map((title) => h("th", { scope: "col", class: "wide-only" }, title)), h("th", { scope: "col", class: "number wide-only" }, "Copies"), h("th", { scope: "col", class: "number" }, "Leads"), h("td"))),
    h(
      "tbody",
      null,
      members.map((member) =>
        h(
          "tr",
          { "data-key": member.id },
          h("th", { scope: "row" }, member.id, member.id === cluster.node && h("span", { class: "muted wide-only" }, " serves this page")),
          h("td", null, member.state === "removed" ? h("span", { class: "muted" }, "removed") : member.alive ? member.state : h("span", { class: "bad" }, "does not answer")),
          h("td", { class: "wide-only" }, member.http ?? "–"),
          h("td", { class: "wide-only" }, member.host ?? "–"),
          h("td", { class: "wide-only" }, member.version ?? "–"),
          h("td", { class: "number wide-only" }, count(member.groups?.length ?? 0)),
          h("td", { class: "number" }, count(leads(member.id))),
          h("td", null, memberActions(member, cluster, begin)),
        ),
      ),
    ),
  );
}

/**
 * Say what happens to the replicas of a node that is drained or removed.
 *
 * @param {string} id
 * @param {any} cluster
 */
function describeDeparture(id, cluster) {
  // The processes n1, n1~2 and so on share a machine, which holds at most one replica of a group.
  const machineOf = (/** @type {string} */ node) => node.split("~")[0];
  /** @type {any[]} */
  const others = cluster.members.filter((/** @type {any} */ member) => member.id !== id && member.alive && member.state === "member");
  const isDown = (/** @type {string} */ node) => !cluster.members.some((/** @type {any} */ member) => member.id === node && member.alive);
  /** @type {Map<string, Set<string>>} the databases whose replica no node can take, by the consequence */
  const reduced = new Map();
  for (const group of cluster.groups) {
    const voters = votersOf(group);
    const kept = voters.filter((node) => node !== id).map(machineOf);
    if (group.id === 0 || !voters.includes(id) || others.some((member) => !kept.includes(machineOf(member.id)))) continue;
    const outcome = describeRemainingCopies(kept.length, voters.filter((node) => node !== id && isDown(node)));
    reduced.set(outcome, (reduced.get(outcome) ?? new Set()).add(groupName(group.id, group.database)));
  }
  if (!reduced.size) return [h("p", null, "Its copies and leaderships move to other nodes, as far as the placement of each database allows.")];
  const outcomes = [...reduced].map(([outcome, names]) => h("li", null, `${[...names].join(", ")}: ${outcome}`));
  return [
    h("p", { class: "warn" }, `No other live node can take these copies from ${id}. Until you add one, there will be fewer:`),
    h("ul", null, outcomes),
    h("p", null, "The change waits instead if a node that is down could take them, or if a database's placement sets its replicas or regions."),
  ];
}

/** @param {number} left the number of voters that remain @param {string[]} down those of them that do not respond */
function describeRemainingCopies(left, down) {
  const live = left - down.length;
  const spare = live - (Math.floor(left / 2) + 1);
  const copies = `${pluralize(left, "copy", "copies")} instead of ${left + 1}`;
  const state = down.length ? `${copies}, but only ${live} working while ${down.join(" and ")} ${down.length > 1 ? "are" : "is"} down.` : `${copies}.`;
  if (spare < 0) return `${state} That is no majority, so a drain waits, and a removal is rejected.`;
  return spare === 0 ? `${state} The failure of one more node stops all writes.` : state;
}

/** @param {any} group @returns {string[]} */
function votersOf(group) {
  return group.replicas.map((/** @type {any} */ { node }) => node).filter((/** @type {string} */ node) => !group.read_replicas?.includes(node));
}

/** @param {any} member @param {any} cluster @param {Begin} begin */
function memberActions(member, cluster, begin) {
  if (member.state === "removed" || member.state === "leaving") return null;
  const isDraining = member.state === "draining";
  const drain = async () => {
    const isSure = isDraining
      ? await confirm({ title: `End the drain of ${member.id}?`, text: h("p", null, "Copies and leaderships move back to it in the background."), action: "End the drain" })
      : await confirm({ title: `Drain ${member.id}?`, text: [...describeDeparture(member.id, cluster), h("p", null, "The node stays, and can have copies again later.")], action: "Drain" });
    if (isSure) await begin(() => api.change("POST", "/v1/cluster/drain", isDraining ? { node: member.id, undo: true } : { node: member.id }));
  };
  const remove = async () => {
    const isSure = await confirm({
      title: `Remove ${member.id}?`,
      text: [...describeDeparture(member.id, cluster), h("p", null, "The node leaves permanently. Its name and its data directory cannot be used again.")],
      action: "Remove the node",
      typed: member.id,
    });
    if (isSure) await begin(() => api.change("DELETE", api.path("cluster", "members", member.id)));
  };
  return h(
    "div",
    { class: "buttons row-actions" },
    h("button", { type: "button", class: "quiet", "aria-label": `${isDraining ? "End the drain of" : "Drain"} ${member.id}`, onclick: drain }, isDraining ? "End the drain" : "Drain"),
    h("button", { type: "button", class: "quiet", "aria-label": `Remove ${member.id}`, onclick: remove }, "Remove"),
  );
}

/**
 * The leader of each group, with a control to transfer the leadership.
 *
 * @param {any} cluster
 * @param {Begin} begin
 */
function leaderSection(cluster, begin) {
  const groups = cluster.groups.filter((/** @type {any} */ group) => group.replicas.length > 1);
  if (!groups.length) return null;
  const isUp = (/** @type {string} */ id) => cluster.members.some((/** @type {any} */ member) => member.id === id && member.alive && member.state === "member");
  return h(
    "section",
    { class: "part" },
    h("h2", null, "Leaders"),
    h("p", { class: "muted" }, "The leader of a group takes its writes. To hand it over takes a moment, and no write is lost."),
    h(
      "table",
      { class: "plain leaders" },
      h("thead", null, h("tr", null, h("th", { scope: "col" }, "Group"), h("th", { scope: "col" }, "Leader"))),
      h(
        "tbody",
        null,
        groups.map((/** @type {any} */ group) => {
          const name = `${groupName(group.id, group.database)}${group.part === null || group.part === undefined ? "" : `, shard ${group.part}`}`;
          const change = async (/** @type {Event} */ event) => {
            const select = /** @type {HTMLSelectElement} */ (event.currentTarget);
            const to = select.value;
            // The transfer can fail, so show the current leader until the cluster reports a new one.
            select.value = group.leader ?? "none";
            const text = h("p", null, `${to} takes over its writes, which wait for a moment. None is lost.`);
            if (await confirm({ title: `Let ${to} lead ${name}?`, text, action: "Transfer" })) await begin(() => api.call("POST", "/v1/cluster/transfer-leader", { group: group.id, to }));
          };
          return h(
            "tr",
            { "data-key": String(group.id) },
            h("th", { scope: "row" }, name),
            h(
              "td",
              null,
              h(
                "select",
                { "aria-label": `Leader of ${name}`, "data-key": `leader-${group.id}-${group.leader}`, onchange: change },
                !group.leader && h("option", { selected: true }, "none"),
                votersOf(group).filter((node) => node === group.leader || isUp(node)).map((node) => h("option", { selected: node === group.leader }, node)),
              ),
            ),
          );
        }),
      ),
    ),
  );
}

/** @param {any} cluster @param {Begin} begin */
function upgradeBox({ upgrade }, begin) {
  if (!upgrade) return null;
  const isReady = upgrade.waits_for.length === 0;
  const finish = async () => {
    const isSure = await confirm({ title: "Finish the upgrade?", text: h("p", null, "New features work from then on. Nodes of the older release cannot come back."), action: "Finish the upgrade" });
    if (isSure) await begin(() => api.call("POST", "/v1/cluster/finish-upgrade"));
  };
  return h(
    "div",
    { class: "advice" },
    h("strong", null, isReady ? "All nodes run the new release." : "An upgrade is in progress."),
    isReady ? h("button", { type: "button", class: "main", onclick: finish }, "Finish the upgrade") : h("ul", null, upgrade.waits_for.map((/** @type {string} */ each) => h("li", null, each))),
  );
}

/** @param {any} step */
function describeStep({ kind, from, to }) {
  const what = kind === "leadership" ? "the leadership" : "a copy";
  if (!from) return `${to} gets ${what}`;
  return to ? `${what} moves from ${from} to ${to}` : `${from} loses its copy`;
}

/** @param {Begin} begin */
async function confirmRebalance(begin) {
  try {
    const { steps } = await api.call("POST", "/v1/cluster/rebalance", { dry_run: true });
    if (!steps.length) {
      notify("The cluster is balanced.");
      return;
    }
    openForm({
      title: "Rebalance",
      action: `Do ${pluralize(steps.length, "step")}`,
      content: h("ol", { class: "prose" }, steps.map((/** @type {any} */ step) => h("li", null, `${groupName(step.group, step.database)}: ${describeStep(step)}, because ${step.why}`))),
      submit: () => begin(() => api.change("POST", "/v1/cluster/rebalance", {})),
    });
  } catch (error) {
    notifyProblem(error);
  }
}

/**
 * Show the command that starts a new node, which then joins the cluster on its own.
 *
 * @param {any[]} members including removed members, whose names cannot be reused
 * @param {any} cluster
 */
function showJoinCommand(members, cluster) {
  const numbers = members.map((/** @type {any} */ { id }) => Number(/\d+$/.exec(id)?.[0] ?? 0));
  const id = `n${Math.max(...numbers) + 1}`;
  const here = cluster.members.find((/** @type {any} */ member) => member.id === cluster.node)?.http ?? location.origin;
  const command = `raftdoc serve --node ${id} --cluster-id ${cluster.cluster_id} --secret-file SECRET \\\n    --data /var/lib/raftdoc/${id} --http ADDRESS:8101 --peer ADDRESS:7101 --join ${here}`;
  const field = h("textarea", { class: "copied", rows: 4, readonly: true, "aria-label": "The command that starts the node" });
  field.value = command;
  openDialog(
    "Add a node",
    h(
      "div",
      { class: "prose" },
      h("p", null, "Start it on its machine, with an empty directory and the secret of the cluster. It joins by itself, and appears in the list."),
      field,
      h("p", { class: "muted" }, "ADDRESS is where the other nodes reach it; SECRET the file with the secret that all nodes share."),
    ),
    { isWide: true },
  );
  field.select();
}

