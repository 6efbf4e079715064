/** Identity providers, and the visitors who have no credential. The API calls both issuers. */

import * as api from "../../core/api.js";
import { h } from "../../core/dom.js";
import { pluralize } from "../../core/format.js";
import { parse, pretty } from "../../core/json.js";
import { openForm } from "../../widgets/dialog.js";
import { actions, add, remove, requireUnchanged } from "./accounts.js";
import { field, notifyPendingNodes, refreshAfterChange, scrollableTable, splitNames } from "./common.js";

/** @typedef {import("./accounts.js").Refresh} Refresh */

export const VISITORS = "anonymous";
/** The settings that the form edits together, as JSON. */
const OTHER_SETTINGS = ["jwks", "jwks_uri", "signed_urls_for", "quota", "user_quota", "document_bytes_max"];

/** @param {any[]} issuers @param {Refresh} refresh */
export function issuerSection(issuers, refresh) {
  const button = (/** @type {string} */ label, /** @type {boolean} */ isForVisitors) => h("button", { type: "button", onclick: () => editIssuer(null, isForVisitors, refresh) }, label);
  return h(
    "section",
    { class: "part" },
    h("h2", null, "Identity providers and visitors"),
    issuers.length ? scrollableTable("Identity providers and visitors", ["Name", "Admits", "Roles", ""], issuers.map((issuer) => issuerRow(issuer, refresh))) : h("p", { class: "muted" }, "None. Only the users above get in."),
    h("p", { class: "buttons" }, button("Trust a provider", false), !issuers.some(({ name }) => name === VISITORS) && button("Admit visitors", true)),
  );
}

/** @param {any} issuer @param {Refresh} refresh */
function issuerRow(issuer, refresh) {
  const { name, roles, banned, keys_error: keysError } = issuer;
  const isForVisitors = name === VISITORS;
  const admitted = isForVisitors
    ? "Visitors: everybody who reaches the cluster, without a login"
    : [`Tokens of ${[issuer.issuer].flat().join(", ")} for ${issuer.audience.join(", ")}`, banned && `, except ${pluralize(banned.length, "banned user")}`, keysError && h("p", { class: "bad" }, `Its keys cannot be fetched: ${keysError}`)];
  const consequence = isForVisitors ? "Requests without a login are rejected from now on." : "All its users are locked out at once, and its bans are deleted.";
  return { key: name, cells: [name, admitted, roles.join(", ") || "–", actions(`issuer ${name}`, () => editIssuer(issuer, isForVisitors, refresh), () => remove("issuers", name, consequence, refresh))] };
}

/**
 * @param {any | null} issuer null to create an issuer
 * @param {boolean} isForVisitors
 * @param {Refresh} refresh
 */
function editIssuer(issuer, isForVisitors, refresh) {
  const known = { ...issuer };
  const name = h("input", { required: true, autocomplete: "off", spellcheck: "false", autofocus: true, placeholder: "web" });
  const [urls, audiences, banned] = ["issuer", "audience", "banned"].map((setting) => h("textarea", { rows: 2, required: setting !== "banned", spellcheck: "false" }, [known[setting] ?? []].flat().join("\n")));
  const roles = h("input", { required: true, spellcheck: "false", value: known.roles?.join(", ") });
  const others = h("textarea", { rows: 4, spellcheck: "false" }, issuer && pretty(new Map(Object.entries(known).filter(([setting]) => OTHER_SETTINGS.includes(setting)))));
  const linesOf = (/** @type {HTMLTextAreaElement} */ input) => input.value.split("\n").filter(Boolean);
  openForm({
    title: issuer ? `Change ${issuer.name}` : isForVisitors ? "Admit visitors" : "Trust a provider",
    action: issuer ? "Change" : isForVisitors ? "Admit" : "Trust",
    isWide: true,
    content: [
      !isForVisitors && !issuer && field("Name", name, "Its users are called NAME:SUB."),
      !isForVisitors && field("Issuer", urls, "The provider's URL, exactly as in the claim iss. One per line."),
      !isForVisitors && field("Audience", audiences, "The claim aud of your application's tokens. One per line."),
      field("Roles", roles, isForVisitors ? "Everybody who reaches the cluster gets these rights, without a login." : "Everybody who can log in at the provider gets these rights."),
      !isForVisitors && field("Banned users", banned, "The claim sub of each. One per line."),
      field("Other settings (JSON)", others, `Such as ${isForVisitors ? "" : "jwks, "}quota and user_quota: see docs/reference/http-access.md.`),
    ],
    submit: async () => {
      // Bans that are omitted stay, so send them only if they were edited.
      const bans = banned.value === banned.defaultValue ? {} : { banned: linesOf(banned) };
      const provider = isForVisitors ? {} : { issuer: linesOf(urls), audience: linesOf(audiences), ...bans };
      const body = { ...Object.fromEntries(parse(others.value.trim() || "{}")), ...provider, roles: splitNames(roles.value) };
      if (issuer) await requireUnchanged("issuers", known, ["issuer", "audience", "roles", ...OTHER_SETTINGS, ...Object.keys(bans)]);
      notifyPendingNodes(await (issuer ? api.change("PUT", api.path("issuers", issuer.name), body) : add("issuer", isForVisitors ? VISITORS : name.value.trim(), body)));
      await refreshAfterChange(refresh);
    },
  });
}
