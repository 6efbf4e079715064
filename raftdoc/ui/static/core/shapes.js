/**
 * Slow requests by their shape: the same operation on the same collection, with a query that differs only in values.
 *
 * @typedef {{key: string, requests: any[], slowest: any, totalMs: number}} Group
 */

import { tagOf, write } from "./json.js";

const HIDDEN = "?";
/** These members say how a query runs, so their contents belong to its shape. */
const STRUCTURE = ["sort", "projection", "hint", "field", "collation", "$sort", "from", "localField", "foreignField", "as", "coll"];

/**
 * Group requests. The shape with the highest total time comes first.
 *
 * @param {any[]} requests
 * @returns {Group[]}
 */
export function byShape(requests) {
  /** @type {Map<string, Group>} */
  const groups = new Map();
  for (const request of requests) {
    const key = write([request.operation, request.database, request.collection, shapeOf(request.query)]);
    const group = groups.get(key) ?? { key, requests: [], slowest: request, totalMs: 0 };
    group.requests.push(request);
    group.totalMs += request.took_ms;
    if (request.took_ms > group.slowest.took_ms) group.slowest = request;
    groups.set(key, group);
  }
  return [...groups.values()].sort((one, other) => other.totalMs - one.totalMs);
}

/**
 * A query without its values. Neither the length of a list of values counts, nor the order of conditions.
 *
 * @param {any} value
 * @param {boolean} [isFilter] a name is that of a field here, and a text with `$` is no path
 * @returns {any}
 */
function shapeOf(value, isFilter = false) {
  if (Array.isArray(value)) {
    const shapes = value.map((each) => shapeOf(each, isFilter));
    return shapes.every((shape) => shape === HIDDEN) ? HIDDEN : shapes;
  }
  if (!(value instanceof Map) || tagOf(value)) return !isFilter && typeof value === "string" && value.startsWith("$") ? value : HIDDEN;
  const names = [...value.keys()].sort();
  const inner = (/** @type {string} */ name) => shapeOf(value.get(name), name !== "$expr" && (isFilter || name === "filter" || name === "$match"));
  return new Map(names.map((name) => [name, !isFilter && STRUCTURE.includes(name) ? value.get(name) : inner(name)]));
}
