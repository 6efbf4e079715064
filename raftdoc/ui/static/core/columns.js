/** Documents as a table: a column for each path that leads to a value. */

import { tagOf } from "./json.js";

/**
 * The values of a document by their paths. An array is one value. So is an object whose names could not be told from
 * paths or positions, as in `raftdoc export`.
 *
 * @param {Map<string, any>} document
 * @returns {[string, any][]}
 */
export function valuesByPath(document, start = "") {
  return [...document].flatMap(([name, value]) => (hasColumns(value) ? valuesByPath(value, `${start}${name}.`) : [/** @type {[string, any]} */ ([start + name, value])]));
}

/** @param {any} value */
function hasColumns(value) {
  if (!(value instanceof Map) || tagOf(value)) return false;
  const names = [...value.keys()];
  return !names.every((_, index) => value.has(String(index))) && names.every((name) => name && !name.includes("."));
}
