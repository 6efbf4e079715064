/** The fields of a sort, a projection or an index, as people type them. */

import { parse, write } from "./json.js";

/** Other texts are more likely SQL or a piece of JSON, such as `total DESC` or `total: -1`. */
const PLAIN = /^(?![-+])[^\s,;:*"'`()[\]{}]+$/;

/**
 * Read a JSON object, or plain names with commas between them. Anything else throws an error.
 *
 * @param {string} text
 * @param {number} minus the value of a name after `-`; the others get 1
 * @returns {import("./json.js").JsonObject}
 */
export function readNames(text, minus) {
  if (text.trimStart().startsWith("{")) return parse(text, { relaxed: true });
  const names = signed(text.split(",").map((name) => name.trim()).filter(Boolean), minus);
  for (const [name, value] of names) {
    if (!PLAIN.test(name)) throw new Error(`${name} is not a plain name. Write a list such as -created, name. If a field has exactly this name, write JSON: {${write(name)}: ${value}}`);
  }
  return names;
}

/**
 * Write a sort so that `readNames` reads it back.
 *
 * @param {import("./json.js").JsonObject | string} sort a text is the parameter `sort` of a list
 */
export function sortText(sort) {
  const order = typeof sort === "string" ? signed(sort.split(",").filter(Boolean), -1) : sort;
  if (![...order].every(([name, direction]) => PLAIN.test(name) && Math.abs(Number(direction)) === 1)) return write(order);
  return [...order].map(([name, direction]) => (Number(direction) === -1 ? `-${name}` : name)).join(", ");
}

/** @param {string[]} names @param {number} minus */
function signed(names, minus) {
  return new Map(names.map((name) => (name.startsWith("-") ? [name.slice(1), minus] : [name, 1])));
}
