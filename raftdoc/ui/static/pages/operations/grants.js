/** Puts grants into words. A condition that has no wording here appears as JSON, so nothing is left out. */

import { h } from "../../core/dom.js";
import { write } from "../../core/json.js";

/** @typedef {import("../../core/json.js").JsonObject} JsonObject */

/** Encloses a name within a description. No other part has this character, because JSON escapes it. */
const NAME_MARK = "\0";
/** @type {Record<string, string>} */
const COMPARISONS = { $eq: "is", $ne: "is not", $gt: ">", $gte: "≥", $lt: "<", $lte: "≤", $in: "is in", $nin: "is not in", $all: "has all of" };
/** The wording of each member of a verb. @type {Record<string, (value: any) => string>} */
const RESTRICTIONS = {
  filter: (filter) => `where ${describeFilter(filter)}`,
  after: (filter) => `if afterwards ${describeFilter(filter)}`,
  fields: (names) => (names.length ? `setting only ${names.map(quoteName).join(", ")}` : "setting no field"),
  now: (names) => `with the server's time in ${names.map(quoteName).join(", ")}`,
};

/** @param {JsonObject[]} grants */
export function grantList(grants) {
  return h("ul", { class: "grants" }, grants.map((grant) => h("li", null, h("strong", null, render(describeScope(grant))), describeVerbs(grant.get("verbs")).map((text) => h("p", null, render(text))))));
}

/** @param {string} description */
function render(description) {
  return description.split(NAME_MARK).map((part, index) => (index % 2 ? h("code", null, part) : part));
}

/** @param {JsonObject} grant */
function describeScope(grant) {
  const [database, collection = "*", when] = ["database", "collection", "when"].map((name) => grant.get(name));
  const place = database === undefined ? "The cluster" : `${database === "*" ? "All databases" : database}${collection === "*" ? "" : ` / ${collection}`}`;
  return when ? `${place}, if ${[...when].map(([claim, value]) => `${describeValue(claim)} has ${write(value)}`).join(" and ")}` : place;
}

/** @param {string[] | Map<string, JsonObject>} verbs */
function describeVerbs(verbs) {
  if (Array.isArray(verbs)) return [verbs.join(", ")];
  return [...verbs].map(([verb, members]) => `${verb} ${[...members].map(([name, value]) => RESTRICTIONS[name]?.(value) ?? `${name}: ${write(value)}`).join("; ")}`);
}

/** @param {JsonObject} filter @returns {string} */
function describeFilter(filter) {
  const conditions = [...filter].flatMap(([name, value]) => {
    if (name === "$and") return value.map(describeOperand);
    if (name === "$or") return filter.size > 1 ? `(${value.map(describeOperand).join(" or ")})` : value.map(describeOperand).join(" or ");
    if (name === "$nor") return `not (${value.map(describeOperand).join(" or ")})`;
    const hasOperators = value instanceof Map && [...value.keys()].some((key) => Object.hasOwn(COMPARISONS, key) || key === "$inLookup");
    if (hasOperators) return [...value].map(([operator, operand]) => `${quoteName(name)} ${describeComparison(operator, operand)}`);
    return value instanceof Map ? `${quoteName(name)} matches ${write(value)}` : `${quoteName(name)} is ${describeValue(value)}`;
  });
  return conditions.join(" and ") || "anything goes";
}

/** Describe a filter within `$and`, `$or` or `$nor`, in parentheses if it has several parts. @param {JsonObject} filter */
function describeOperand(filter) {
  return filter.size > 1 || filter.has("$or") || filter.has("$and") ? `(${describeFilter(filter)})` : describeFilter(filter);
}

/** @param {string} operator @param {any} operand */
function describeComparison(operator, operand) {
  if (operator !== "$inLookup") return `${COMPARISONS[operator] ?? operator} ${describeValue(operand)}`;
  return `is in (${quoteName(operand.get("field"))} of ${quoteName(operand.get("from"))} where ${describeFilter(operand.get("filter") ?? new Map())})`;
}

/** @param {any} value @returns {string} */
function describeValue(value) {
  if (Array.isArray(value)) return `[${value.map(describeValue).join(", ")}]`;
  if (value === "$user.name") return "the user's name";
  return typeof value === "string" && value.startsWith("$user.claims.") ? `the user's claim ${quoteName(value.replace("$user.claims.", ""))}` : write(value);
}

/** @param {string} name */
function quoteName(name) {
  return NAME_MARK + (/^[\p{L}\p{N}_.-]+$/u.test(name) ? name : write(name)) + NAME_MARK;
}
