/** Compares the ids of an imported file, and detects ids that differ from stored ones only by their type. */

import * as api from "../../core/api.js";
import { Exact, JsonSyntaxError, parse, same, tagOf, write } from "../../core/json.js";
import { isNumberOrBoolean } from "../../core/tables.js";
import { storedUuid, uuidText } from "../../core/uuid.js";

/** Ids per request. This many fit into the body of a query even if each has the maximum length. */
const IDS_PER_REQUEST = 1_000;
/** The limit on variants of one id. For an object id, their number grows exponentially with the number of fields. */
const VARIANTS_MAX = 64;
const OBJECT_ID = /^[0-9a-f]{24}$/i;
/** A cell that `raftdoc import --infer` reads as a binary UUID. */
const TAGGED_UUID = /^\{\s*"\$uuid"\s*:\s*"(.*)"\s*\}$/;
/**
 * The types that `raftdoc export --plain` writes without their tag. The decimal pattern excludes whole numbers of up to 18
 * digits, because they compare equal to integers.
 */
const UNTAGGED_PATTERNS = Object.entries({
  $date: /^\d{4}-\d\d-\d\dT\d\d:\d\d(?::\d\d(?:\.\d{1,9})?)?(?:Z|[+-]\d\d:?(?:\d\d)?)$/,
  $oid: OBJECT_ID,
  $numberDecimal: /^-?(?!\d{1,18}$|0\d|[0.]*[1-9](?:\.?\d){34})\d+(?:\.\d+)?(?:e[+-]\d{1,3})?$/i,
});

/**
 * Reject the file if one of its ids is not in the collection, but an id that differs only by its type is. A CSV cell does
 * not distinguish the string "7" from the number 7, so importing an exported table could duplicate its documents. In JSON,
 * only UUIDs and ObjectIds are ambiguous.
 *
 * @param {import("./collection.js").Namespace} namespace
 * @param {string[]} lines the documents of the file
 * @param {any[] | null} cells their ids, as returned by `idCellsOf`, or null if the file is JSON
 * @param {AbortSignal} signal
 */
export async function checkIdTypes(namespace, lines, cells, signal) {
  // An object id has many variants. Skip them if the collection is empty, or if the id itself exists.
  const areObjects = cells?.[0] instanceof Map;
  if ((areObjects || !cells) && !(await hasDocuments(namespace, signal))) return;
  for (let begin = 0; begin < lines.length; begin += IDS_PER_REQUEST) {
    const ids = lines.slice(begin, begin + IDS_PER_REQUEST).map(idOf);
    const known = await fetchExistingIds(namespace, areObjects ? ids.filter(mayBeId) : [], signal);
    const pairs = ids.flatMap((id, index) => {
      if (id !== undefined && known.has(keyOf(id))) return [];
      return (cells ? cellVariants(cells[begin + index]) : jsonVariants(id)).filter((other) => mayBeId(other) && !same(id, other)).map((other) => ({ id, other }));
    });
    const others = await fetchExistingIds(namespace, pairs.map(({ other }) => other), signal);
    const ambiguous = pairs.filter(({ other }) => others.has(keyOf(other)));
    const replaced = await fetchExistingIds(namespace, ambiguous.map(({ id }) => id).filter(mayBeId), signal);
    const duplicate = ambiguous.find(({ id }) => !replaced.has(keyOf(id)));
    if (!duplicate) continue;
    const stored = others.get(keyOf(duplicate.other));
    const other = cells && typeof stored === "string" ? "read numbers as texts" : "use raftdoc import";
    const remedy = cells ? "Import NDJSON, which keeps all types" : "Write the ids as the collection has them";
    throw new Error(`Nothing was imported: ${namespace.name} has the _id ${write(stored)}, which the file has with another type. Such documents would be there twice. ${remedy}, or ${other}.`);
  }
}

/** @param {any} value */
function mayBeId(value) {
  return ![undefined, null, ""].includes(value) && !Array.isArray(value) && mayBeStored(value);
}

/**
 * Filter out values that a node would reject: each rejection costs a request, and every row may contain such a value.
 *
 * @param {any} value
 * @returns {boolean}
 */
function mayBeStored(value) {
  if (value instanceof Exact) return /[.e]/i.test(String(value)) ? Number.isFinite(Number(String(value))) : isNumberOrBoolean(String(value));
  if (Array.isArray(value)) return value.every(mayBeStored);
  if (!(value instanceof Map)) return true;
  const tag = tagOf(value);
  if (!tag) return [...value].every(([name, member]) => !name.startsWith("$") && mayBeStored(member));
  const inner = value.get(tag);
  if (inner instanceof Map) return !tagOf(inner) && [...inner.values()].every((member) => typeof member === "string");
  return typeof inner === "string" && inner !== "" && (tag !== "$date" || isValidDate(inner.split(/[T ]/i)[0]));
}

/** @param {string} text */
function isValidDate(text) {
  return !text.startsWith("0000") && new Date(text).toJSON() === `${text}T00:00:00.000Z`;
}

/** Return false also if the user has no read permission. @param {import("./collection.js").Namespace} namespace @param {AbortSignal} signal */
async function hasDocuments(namespace, signal) {
  try {
    const response = await api.call("POST", api.collectionPath(namespace.database, namespace.name, "query"), { limit: 1, projection: { _id: 1 } }, { signal });
    return response.documents.length > 0;
  } catch (error) {
    if (error instanceof api.Problem && [403, 404].includes(error.status)) return false;
    throw error;
  }
}

/**
 * Return every value that an export would write as this cell, or as this object of cells. `undefined` is a missing field.
 *
 * @param {string | Map<string, any>} cell
 * @returns {any[]}
 */
function cellVariants(cell) {
  if (cell instanceof Map) return objectVariants(cell, cellVariants);
  if (cell === "") return [undefined, null, ""];
  const uuid = storedUuid(TAGGED_UUID.exec(cell)?.[1] ?? cell);
  if (uuid) return [cell, uuid];
  const values = [cell, ...UNTAGGED_PATTERNS.filter(([, form]) => form.test(cell)).map(([tag]) => new Map([[tag, cell]]))];
  try {
    return isNumberOrBoolean(cell) || /^[[{]/.test(cell) ? [parse(cell), ...values] : values;
  } catch (error) {
    if (error instanceof JsonSyntaxError) return values;
    throw error;
  }
}

/**
 * Return the variants of a value in which each UUID and ObjectId is either a string or a tagged value.
 *
 * @param {any} value
 * @returns {any[]}
 */
function jsonVariants(value) {
  if (value instanceof Map && !tagOf(value)) return objectVariants(value, jsonVariants);
  let other = null;
  if (typeof value === "string") other = OBJECT_ID.test(value) ? new Map([["$oid", value]]) : storedUuid(value);
  else if (value instanceof Map) other = value.get("$binary") instanceof Map ? uuidText(value.get("$binary")) : value.get("$oid");
  return other ? [value, other] : [value];
}

/** @param {Map<string, any>} cells @param {(cell: any) => any[]} variantsOf */
function objectVariants(cells, variantsOf) {
  let objects = [new Map()];
  for (const [name, cell] of cells) {
    const values = variantsOf(cell);
    objects = objects.flatMap((object) => values.map((value) => (value === undefined ? object : new Map(object).set(name, value)))).slice(0, VARIANTS_MAX);
  }
  return objects.flatMap((object) => (object.size ? [object] : [undefined, null]));
}

/**
 * Return the ids that exist in the collection, in their stored form, indexed by `keyOf`. The result is empty if the user has
 * no read permission.
 *
 * @param {import("./collection.js").Namespace} namespace
 * @param {any[]} ids
 * @param {AbortSignal} signal
 * @returns {Promise<Map<string, any>>}
 */
async function fetchExistingIds(namespace, ids, signal) {
  const found = new Map();
  const remaining = [...ids];
  while (remaining.length) {
    try {
      const body = { ids: remaining.slice(0, IDS_PER_REQUEST), projection: { _id: 1 } };
      const response = await api.callExact("POST", api.collectionPath(namespace.database, namespace.name, "get-many"), body, { signal });
      for (const document of response.get("documents")) found.set(keyOf(document.get("_id")), document.get("_id"));
      remaining.splice(0, IDS_PER_REQUEST);
    } catch (error) {
      if (!(error instanceof api.Problem)) throw error;
      if ([403, 404].includes(error.status)) break;
      // The node rejects a value that cannot be an id, such as an object that is too long. Drop that value and retry.
      const invalid = /^\/ids\/(\d+)/.exec(error.errors[0]?.pointer ?? "");
      if (!invalid) throw error;
      remaining.splice(Number(invalid[1]), 1);
    }
  }
  return found;
}

/**
 * Return a key that is equal for all spellings of a document's id, such as 7 and 7.0. In rare cases, different ids collide.
 *
 * @param {string} line
 * @returns {string | null} null if the line has no id or cannot be parsed
 */
export function idKeyOf(line) {
  const id = idOf(line);
  return id === undefined ? null : keyOf(id);
}

/** @param {string} line @returns {any} undefined if the line has no id or cannot be parsed */
function idOf(line) {
  try {
    const document = parse(line);
    return document instanceof Map ? document.get("_id") : undefined;
  } catch (error) {
    if (error instanceof JsonSyntaxError) return undefined;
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
  if (tag === "$numberDecimal" || tag === "$numberLong") return numberKey(String(inner), false);
  if (tag === "$oid") return write(value).toLowerCase();
  if (tag === "$binary" && inner instanceof Map) return `${tag}${inner.get("base64")}`;
  // `Date.parse` does not accept a UTC offset without minutes.
  if (tag === "$date") return tag + (inner instanceof Map ? Number(inner.get("$numberLong")) : Date.parse(String(inner).replace(/([+-]\d\d):?$/, "$1:00")));
  return `{${[...value].map(keyOf)}}`;
}

/**
 * Above 2^53, many integers round to the same double, so the key also includes their digits.
 *
 * @param {string} text
 * @param {boolean} isDouble
 */
function numberKey(text, isDouble) {
  const nearest = Number(text);
  if (!Number.isInteger(nearest) || Number.isSafeInteger(nearest)) return String(nearest);
  const digits = (isDouble ? String(BigInt(nearest)) : text).replace(/e.*|\D/gi, "");
  return `${nearest} ${digits.replace(/^0+|0+$/g, "")}`;
}
