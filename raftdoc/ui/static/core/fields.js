/**
 * Collects statistics about documents: their field paths, with types and sample values. They are used for completion, table
 * columns and suggested schemas.
 *
 * @typedef {"string" | "number" | "boolean" | "null" | "object" | "array" | import("./json.js").Tag} Type
 * @typedef {object} Field
 * @property {string} path
 * @property {number} depth 1 at the top level; the path does not show the depth, because a name may contain a dot
 * @property {number} count the number of documents that have the field
 * @property {Map<Type, number>} types
 * @property {Map<Type, number>} comparedTypes the types that a filter compares: for an array, the types of its elements
 * @property {Map<string, any>} values the first few distinct short values, keyed by their JSON
 * @property {boolean} hasTimes whether it has a date that is not at 00:00 UTC
 * @property {number} width the length of its longest displayed value, in characters
 */

import { Exact, tagOf, write } from "./json.js";
import { uuidText } from "./uuid.js";

const VALUES_MAX = 24;
const VALUE_LENGTH_MAX = 40;
const DEPTH_MAX = 5;
const FIELDS_MAX = 400;
const ELEMENTS_MAX = 20;

/** @param {any} value @returns {Type} */
export function typeOf(value) {
  if (value === null) return "null";
  if (Array.isArray(value)) return "array";
  if (value instanceof Exact) return "number";
  const tag = tagOf(value);
  if (tag === "$numberLong" || tag === "$numberDouble") return "number";
  if (value instanceof Map) return tag ?? "object";
  return /** @type {Type} */ (typeof value);
}

/** @param {Map<Type, number>} counts @param {Type} type */
function tally(counts, type) {
  counts.set(type, (counts.get(type) ?? 0) + 1);
}

/** @param {Map<Type, number> | undefined} counts @returns {Type | null} never "null" */
function mostFrequent(counts) {
  const types = [...(counts ?? [])].filter(([type]) => type !== "null");
  return types.sort(([, one], [, other]) => other - one)[0]?.[0] ?? null;
}

/** @param {string} path @param {number} depth @returns {Field} */
function newField(path, depth) {
  return { path, depth, count: 0, types: new Map(), comparedTypes: new Map(), values: new Map(), hasTimes: false, width: 0 };
}

export class Fields {
  /** Return fields for which `comparedTypesAt` gives these results. @param {Record<string, Type[]>} typesByPath */
  static withTypes(typesByPath) {
    const fields = new Fields();
    for (const [path, types] of Object.entries(typesByPath)) fields.all.set(path, { ...newField(path, 1), comparedTypes: new Map(types.map((type) => [type, 1])) });
    return fields;
  }

  constructor() {
    /** @type {Map<string, Field>} */
    this.all = new Map();
    this.documentCount = 0;
  }

  /** @param {import("./json.js").JsonObject[]} documents */
  addDocuments(documents) {
    for (const document of documents) {
      this.documentCount++;
      const seen = /** @type {Set<string>} */ (new Set());
      this.addFields(document, "", seen, 1);
    }
  }

  /**
   * @param {import("./json.js").JsonObject} object
   * @param {string} prefix
   * @param {Set<string>} seen the paths already counted for this document
   * @param {number} depth
   */
  addFields(object, prefix, seen, depth) {
    for (const [name, value] of object) this.addValue(value, prefix + name, seen, depth);
  }

  /**
   * @param {any} value
   * @param {string} path
   * @param {Set<string>} seen
   * @param {number} depth
   */
  addValue(value, path, seen, depth) {
    let field = this.all.get(path);
    if (!field) {
      if (this.all.size >= FIELDS_MAX) return;
      field = newField(path, depth);
      this.all.set(path, field);
    }
    if (!seen.has(path)) field.count++;
    seen.add(path);
    const type = typeOf(value);
    tally(field.types, type);
    const elements = type === "array" ? value.slice(0, ELEMENTS_MAX) : null;
    for (const compared of elements ?? [value]) tally(field.comparedTypes, typeOf(compared));
    field.hasTimes ||= (elements ?? [value]).some((/** @type {any} */ each) => tagOf(each) === "$date" && /T.*[1-9]/.test(String(each.get("$date"))));
    if (type === "object" || type === "array") field.width = Math.max(field.width, 30);
    else this.recordSample(field, value);
    if (depth >= DEPTH_MAX) return;
    if (type === "object") this.addFields(value, `${path}.`, seen, depth + 1);
    for (const element of elements ?? []) if (typeOf(element) === "object") this.addFields(element, `${path}.`, seen, depth + 1);
  }

  /** @param {Field} field @param {any} value */
  recordSample(field, value) {
    const text = write(value);
    const tag = tagOf(value);
    const shown = tag === "$binary" ? (uuidText(value.get(tag)) ?? "binary") : tag ? value.get(tag) : text;
    field.width = Math.max(field.width, (typeof shown === "string" ? shown : write(shown)).length);
    if (field.values.size < VALUES_MAX && text.length <= VALUE_LENGTH_MAX) field.values.set(text, value);
  }

  /** Return the type that most values at a path have. @param {string} path @returns {Type | null} */
  typeAt(path) {
    return mostFrequent(this.all.get(path)?.types);
  }

  /** Return the type that a filter value needs. For arrays, that is the element type. @param {string} path @returns {Type | null} */
  comparedTypeAt(path) {
    const field = this.all.get(path);
    if (field) return mostFrequent(field.comparedTypes);
    // In an array such as ["ink", 3], the most frequent type says nothing about a particular position.
    const types = [...(this.all.get(this.withoutPositions(path))?.comparedTypes.keys() ?? [])].filter((type) => type !== "null");
    return types.length === 1 ? types[0] : null;
  }

  /** Return all types that a filter value may need, the most frequent first. @param {string} path @returns {Type[]} */
  comparedTypesAt(path) {
    const usual = this.comparedTypeAt(path);
    return usual ? [...new Set([usual, ...(this.all.get(path)?.comparedTypes.keys() ?? [])])].filter((type) => type !== "null") : [];
  }

  /** Return `lines.sku` for `lines.0.sku`, if `lines` is an array. @param {string} path */
  withoutPositions(path) {
    return path.split(".").reduce((above, name) => (/^\d+$/.test(name) && this.all.get(above)?.types.has("array") ? above : `${above}.${name}`));
  }

  /** Return the top-level fields, in document order. */
  columns() {
    return [...this.all.values()].filter(({ depth }) => depth === 1);
  }
}
