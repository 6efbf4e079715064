/** The ids of an imported file: which ones are the same, and which ones only look so. */

import * as api from "../../core/api.js";
import { Exact, JsonFault, parse, tagOf, write } from "../../core/json.js";
import { spellsValue } from "../../core/tables.js";

/** This many of the longest ids fit into the body of a query. */
const IDS_OF_REQUEST = 1_000;
/** As `raftdoc export --plain` writes a date. */
const PLAIN_DATE = /^(?!0000)(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.\d{1,9})?(?:Z|[+-][01]\d:[0-5]\d)$/;

/**
 * Refuse a table with an id that the collection does not have, if it has one that differs only by its type.
 * A cell does not tell the text "7" from the number 7, so a table that was exported could double its documents.
 *
 * @param {import("./collection.js").Place} place
 * @param {string[]} lines the documents of the table
 * @param {AbortSignal} signal
 */
export async function checkIdTypes(place, lines, signal) {
  for (let begin = 0; begin < lines.length; begin += IDS_OF_REQUEST) {
    const ids = lines.slice(begin, begin + IDS_OF_REQUEST).map((line) => parse(line).get("_id"));
    const pairs = ids.map((id) => ({ id, other: lookalike(id) })).filter(({ other }) => other !== null);
    const others = await existing(place, pairs.map(({ other }) => other), signal);
    const doubtful = pairs.filter(({ other }) => others.has(keyOf(other)));
    const replaced = await existing(place, doubtful.map(({ id }) => id), signal);
    const twice = doubtful.find(({ id }) => !replaced.has(keyOf(id)));
    if (!twice) continue;
    const remedy = typeof twice.other === "string" ? "read numbers as texts" : "use raftdoc import";
    throw new Error(`Nothing was imported: ${place.name} has the _id ${write(twice.other)}, which the file has with another type. Such documents would be there twice. Import NDJSON, which keeps all types, or ${remedy}.`);
  }
}

/** Return the other id that a table shows as it shows this one, or null. @param {any} id */
function lookalike(id) {
  if (id === undefined || id instanceof Map) return null;
  if (typeof id !== "string") return write(id);
  if (spellsValue(id)) return parse(id);
  if (spellsDate(id)) return new Map([["$date", id]]);
  if (/^[0-9a-f]{24}$/.test(id)) return new Map([["$oid", id]]);
  try {
    return id.startsWith("{") && tagOf(parse(id)) ? parse(id) : null;
  } catch (error) {
    if (error instanceof JsonFault) return null;
    throw error;
  }
}

/** A node refuses to look for a date such as the 30th of February. @param {string} text */
function spellsDate(text) {
  const time = PLAIN_DATE.exec(text)?.[1];
  return time !== undefined && new Date(`${time}Z`).toJSON() === `${time}.000Z`;
}

/**
 * Return the keys of those ids that the collection has. A user who may only write finds none.
 *
 * @param {import("./collection.js").Place} place
 * @param {any[]} ids
 * @param {AbortSignal} signal
 * @returns {Promise<Set<string>>}
 */
async function existing(place, ids, signal) {
  if (!ids.length) return new Set();
  try {
    const answer = await api.callExact("POST", api.collectionPath(place.database, place.name, "get-many"), { ids, projection: { _id: 1 } }, { signal });
    return new Set(answer.get("documents").map((/** @type {Map<string, any>} */ document) => keyOf(document.get("_id"))));
  } catch (error) {
    if (error instanceof api.Problem && [403, 404].includes(error.status)) return new Set();
    throw error;
  }
}

/**
 * Return a text that all spellings of a document's id share, such as 7 and 7.0. In rare cases, other ids share it too.
 *
 * @param {string} line
 * @returns {string | null} null: the line has no id, or cannot be read
 */
export function idKeyOf(line) {
  try {
    const document = parse(line);
    return document instanceof Map && document.has("_id") ? keyOf(document.get("_id")) : null;
  } catch (error) {
    if (error instanceof JsonFault) return null;
    throw error;
  }
}

/** @param {any} value @returns {string} */
function keyOf(value) {
  if (typeof value === "number" || value instanceof Exact) return numberKey(String(value), /[.e]/i.test(String(value)));
  if (Array.isArray(value)) return `[${value.map(keyOf)}]`;
  if (!(value instanceof Map)) return write(value);
  const tag = tagOf(value);
  const inner = value.get(tag);
  if (tag === "$numberDecimal") return numberKey(String(inner), false);
  if (tag === "$oid") return write(value).toLowerCase();
  if (tag === "$binary" && inner instanceof Map) return `${tag}${inner.get("base64")}`;
  // JavaScript reads no zone without minutes.
  if (tag === "$date") return tag + (inner instanceof Map ? Number(inner.get("$numberLong")) : Date.parse(String(inner).replace(/([+-]\d\d):?$/, "$1:00")));
  return `{${[...value].map(keyOf)}}`;
}

/** Above 2^53, many integers have the same nearest double, so their digits count too. @param {string} text @param {boolean} isDouble */
function numberKey(text, isDouble) {
  const nearest = Number(text);
  if (!Number.isInteger(nearest) || Number.isSafeInteger(nearest)) return String(nearest);
  const digits = (isDouble ? String(BigInt(nearest)) : text).replace(/e.*|\D/gi, "");
  return `${nearest} ${digits.replace(/^0+|0+$/g, "")}`;
}
