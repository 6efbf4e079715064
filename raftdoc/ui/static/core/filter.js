/**
 * Parses the page's shorthand filter syntax into raftdoc filters:
 *
 *     state = sent and total >= 100          {"state": "sent", "total": {"$gte": 100}}
 *     city in (Porto, Lyon) or gift = true
 *     note contains door · at >= 2026-05-01 · lines.sku = ink · email missing
 *     o0000012                               the document with this id
 *
 * Input that starts with { is parsed as a JSON filter. The field's type decides how an unquoted value is read: 42 is a
 * string if the field contains strings.
 */

import { parse, tagOf, write } from "./json.js";
import { storedUuid } from "./uuid.js";

/** @typedef {(path: string) => import("./fields.js").Type | null} TypeAt */

/** @type {import("./fields.js").Type[]} The types that an unquoted value can have in a field that no document has revealed. */
const UNSEEN_TYPES = ["string", "$numberDecimal", "$oid", "$binary"];

/** Maps each shorthand operator to its filter operator and its description. */
const OPERATORS = /** @type {const} */ ({
  "=": ["$eq", "is"],
  "!=": ["$ne", "is not"],
  ">": ["$gt", "is more than"],
  ">=": ["$gte", "is at least"],
  "<": ["$lt", "is less than"],
  "<=": ["$lte", "is at most"],
  in: ["$in", "is one of (a, b)"],
  contains: ["$regex", "has this text in it"],
  begins: ["$regex", "begins with this text"],
  exists: ["$exists", "is there"],
  missing: ["$exists", "is not there"],
});

const TOKEN = /\s*(?:("(?:[^"\\]|\\.)*"?|'(?:[^'\\]|\\.)*'?)|(!=|>=|<=|[=<>(),])|([^\s=<>!(),"']+|!))/y;
const DATE = /^\d{4}-\d\d-\d\d(?:T\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:\d\d)?)?$/;
const NUMBER = /^-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?$/;
/** Number spellings that JSON does not allow: +5, 007, .5 and 5. */
const LOOSE_NUMBER = /^(?:\+|(-))?(?=\.?\d)0*(\d*)(?:(\.\d+)|\.)?$/;
const BARE = /^[^\s=<>!(),"']+$/;
const WORD = /^(?:null|true|false)$/i;

/** @typedef {{text: string, begin: number, end: number, kind: "quoted" | "sign" | "word"}} Token */

/** @param {string} text @returns {Token[]} */
export function tokenize(text) {
  const found = [];
  TOKEN.lastIndex = 0;
  for (let match = TOKEN.exec(text); match; match = TOKEN.exec(text)) {
    const kind = match[1] ? "quoted" : match[2] ? "sign" : "word";
    const taken = match[1] ?? match[2] ?? match[3];
    found.push(/** @type {Token} */ ({ text: taken, begin: TOKEN.lastIndex - taken.length, end: TOKEN.lastIndex, kind }));
  }
  return found;
}

class FilterParser {
  /** @param {string} text @param {TypeAt} typeAt @param {import("./fields.js").Fields} [fields] */
  constructor(text, typeAt, fields) {
    this.tokens = tokenize(text);
    this.at = 0;
    this.typeAt = typeAt;
    this.fields = fields;
  }

  peek() {
    return this.tokens[this.at];
  }

  /** Consume the next token if it is this word or symbol. @param {string} text */
  accept(text) {
    const isIt = this.peek()?.kind !== "quoted" && this.peek()?.text.toLowerCase() === text;
    if (isIt) this.at++;
    return isIt;
  }

  /** @returns {Map<string, any>} */
  parseOr() {
    const ways = [this.parseAnd()];
    while (this.accept("or")) ways.push(this.parseAnd());
    return ways.length === 1 ? ways[0] : new Map([["$or", ways]]);
  }

  parseAnd() {
    const conditions = [this.parseTerm()];
    while (this.peek() && this.peek().text !== ")" && this.peek().text.toLowerCase() !== "or") {
      if (!this.accept("and")) this.accept(",");
      if (this.peek()) conditions.push(this.parseTerm());
    }
    const names = conditions.flatMap((condition) => [...condition.keys()]);
    if (new Set(names).size < names.length) return new Map([["$and", conditions]]);
    return new Map(conditions.flatMap((condition) => [...condition]));
  }

  /** @returns {Map<string, any>} */
  parseTerm() {
    if (this.accept("(")) {
      const inner = this.parseOr();
      if (!this.accept(")")) throw new Error("A ) is missing.");
      return inner;
    }
    if (this.accept("not")) return new Map([["$nor", [this.parseTerm()]]]);
    const path = this.peek();
    if (!path || path.kind === "sign") throw new Error(path ? `A field must come before ${path.text}.` : "A condition is missing.");
    this.at++;
    const name = path.kind === "quoted" ? unquote(path) : path.text;
    const operator = this.peek()?.text.toLowerCase();
    if (operator === undefined && this.tokens.length === 1) return new Map([["_id", this.convertToken(path, this.typeAt("_id"))]]);
    if (operator === undefined || !Object.hasOwn(OPERATORS, operator)) throw new Error(`After ${name} must come one of ${Object.keys(OPERATORS).join(" ")}.`);
    this.at++;
    return new Map([[name, this.parseCondition(name, /** @type {keyof typeof OPERATORS} */ (operator))]]);
  }

  /** @param {string} name @param {keyof typeof OPERATORS} operator */
  parseCondition(name, operator) {
    if (operator === "exists") return new Map([["$exists", true]]);
    if (operator === "missing") return new Map([["$exists", false]]);
    if (operator === "in") return new Map([["$in", this.parseList(name)]]);
    if (operator === "contains" || operator === "begins") {
      const token = this.takeValueToken(name);
      const literal = (token.kind === "quoted" ? unquote(token) : token.text).replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");
      return operator === "begins" ? new Map([["$regex", `^${literal}`]]) : new Map([["$regex", literal], ["$options", "i"]]);
    }
    const token = this.takeValueToken(name);
    const values = this.readValues(token, name, operator);
    if (/^[<>]/.test(operator) && token.kind === "word") checkComparable(name, this.typeAt(name), token.text);
    if (values.length > 1 && !/^[<>]/.test(operator)) return new Map([[operator === "=" ? "$in" : "$nin", values]]);
    return operator === "=" ? values[0] : new Map([[OPERATORS[operator][0], values[0]]]);
  }

  /** @param {string} name */
  parseList(name) {
    if (!this.accept("(")) throw new Error("Write the values in brackets: (a, b).");
    const values = [];
    while (!this.accept(")")) {
      values.push(...this.readValues(this.takeValueToken(name), name, "in"));
      const hasComma = this.accept(",");
      const next = this.peek();
      if (!next) throw new Error("A ) is missing.");
      if (!hasComma && next.text !== ")") throw new Error(`A comma must come before ${next.text}. Put a text with spaces in quotes.`);
    }
    return values;
  }

  /** Return a token's value in each type of its field, the usual type first. @param {Token} token @param {string} name @param {string} operator */
  readValues(token, name, operator) {
    const field = this.fields?.all.get(name);
    const usual = this.typeAt(name);
    const others = !this.fields ? [] : usual ? this.fields.comparedTypesAt(name) : UNSEEN_TYPES;
    const values = [usual, ...others].map((type) => this.convertToken(token, type));
    if (field?.hasTimes && tagOf(values[0]) === "$date" && !token.text.includes("T") && operator !== "<" && operator !== ">=") {
      throw new Error(`${token.text} means 00:00, but ${name} has times of day. Use < or >=, or add a time.`);
    }
    return [...new Map(values.map((value) => [write(value), value])).values()];
  }

  /** Consume the token of a value. @param {string} name */
  takeValueToken(name) {
    const token = this.peek();
    if (!token || token.kind === "sign") throw new Error(`A value for ${name} is missing.`);
    this.at++;
    return token;
  }

  /** @param {Token} token @param {ReturnType<TypeAt>} type */
  convertToken(token, type) {
    if (token.kind === "quoted") return unquote(token);
    const text = normalizeLiteral(type, token.text);
    if (text === "null") return null;
    if ((text === "true" || text === "false") && type !== "string") return text === "true";
    if (type === "$oid" && /^[0-9a-fA-F]{24}$/.test(text)) return new Map([["$oid", text]]);
    if (type === "$binary") return storedUuid(text) ?? text;
    if (type === "string") return text;
    if (NUMBER.test(text)) return type === "$numberDecimal" ? new Map([["$numberDecimal", text]]) : parse(text);
    if (DATE.test(text)) return new Map([["$date", completeDate(text)]]);
    return text;
  }
}

/**
 * Normalize an unquoted value to its JSON spelling, if it is valid for this type.
 *
 * @param {ReturnType<TypeAt>} type
 * @param {string} text
 */
function normalizeLiteral(type, text) {
  if (type !== "string" && WORD.test(text)) return text.toLowerCase();
  return isNumeric(type) ? text.replace(LOOSE_NUMBER, (_, sign = "", whole, fraction = "") => `${sign}${whole || "0"}${fraction}`) : text;
}

/** @param {ReturnType<TypeAt>} type */
function isNumeric(type) {
  return type === "number" || type === "$numberDecimal";
}

/**
 * Reject a range bound whose type differs from the field's, because it would match nothing.
 *
 * @param {string} name
 * @param {ReturnType<TypeAt>} type
 * @param {string} text
 */
function checkComparable(name, type, text) {
  if (isNumeric(type) && !NUMBER.test(normalizeLiteral(type, text))) throw new Error(`${name} has numbers, but ${text} is not one. Write 12.5, or put a text in quotes.`);
  if (type === "$date" && !DATE.test(text)) throw new Error(`${name} has dates, but ${text} is not one. Write 2026-05-01, or put a text in quotes.`);
}

/** @param {Token} token */
function unquote({ text }) {
  if (text.length < 2 || !text.endsWith(text[0])) throw new Error(`The text ${text} has no end.`);
  return parse(text, { relaxed: true });
}

/** Complete a date with midnight and UTC if the time or the zone is missing. @param {string} text */
function completeDate(text) {
  const dated = text.includes("T") ? text : `${text}T00:00:00`;
  return /(?:Z|[+-]\d\d:\d\d)$/.test(dated) ? dated : `${dated}Z`;
}

/**
 * Parse a filter in shorthand or JSON syntax.
 *
 * @param {string} text
 * @param {TypeAt} typeAt
 * @param {import("./fields.js").Fields} [fields] reveals further types of a field, and times of day
 * @returns {Map<string, any>}
 */
export function readFilter(text, typeAt, fields) {
  const trimmed = text.trim();
  if (!trimmed) return new Map();
  if (trimmed.startsWith("{")) return parse(trimmed, { relaxed: true });
  const reader = new FilterParser(trimmed, typeAt, fields);
  const filter = reader.parseOr();
  if (reader.peek()) throw new Error(`Nothing can come after the last ).`);
  return filter;
}

/**
 * @typedef {object} Completion a possible completion
 * @property {string} text
 * @property {string} note
 */

/**
 * Return the completions at the cursor. `begin` is the start of the word that they replace.
 *
 * @param {string} text up to the cursor
 * @param {import("./fields.js").Fields} fields
 * @returns {{begin: number, offers: Completion[]}}
 */
export function complete(text, fields) {
  if (text.trimStart().startsWith("{")) return completeJson(text, fields);
  const all = tokenize(text);
  const isOpen = all.length > 0 && !/\s$/.test(text) && all[all.length - 1].kind !== "sign";
  const word = isOpen ? all[all.length - 1] : null;
  const before = isOpen ? all.slice(0, -1) : all;
  const begin = word ? word.begin : text.length;
  const typed = word?.text.toLowerCase() ?? "";
  const last = before[before.length - 1]?.text.toLowerCase();
  const isStart = last === undefined || ["and", "or", "not"].includes(last) || (last === "(" && before[before.length - 2]?.text !== "in");
  if (isStart) return { begin, offers: filterCompletions(fieldCompletions(fields).map(({ text: name, note }) => ({ text: BARE.test(name) ? name : JSON.stringify(name), note })), typed) };
  if (last === "exists" || last === "missing") return { begin, offers: filterCompletions(CONJUNCTIONS, typed) };
  const operated = Object.hasOwn(OPERATORS, last) ? before[before.length - 2]?.text : openListField(before);
  if (operated) return { begin, offers: filterCompletions(valueCompletions(operated, fields), typed) };
  const isAfterValue = before.length >= 3 && Object.hasOwn(OPERATORS, before[before.length - 2].text.toLowerCase());
  if (isAfterValue || last === ")") return { begin, offers: filterCompletions(CONJUNCTIONS, typed) };
  return { begin, offers: filterCompletions(Object.entries(OPERATORS).map(([name, [, note]]) => ({ text: name, note })), typed) };
}

const CONJUNCTIONS = [{ text: "and", note: "both hold" }, { text: "or", note: "one of them holds" }];

/** If the cursor is inside an `in (...)` list, return the name of its field. @param {Token[]} before */
function openListField(before) {
  const open = before.findLastIndex(({ text }) => text === "(");
  if (open < 2 || before.slice(open).some(({ text }) => text === ")")) return null;
  return before[open - 1].text.toLowerCase() === "in" ? before[open - 2].text : null;
}

/** @param {Completion[]} offers @param {string} typed */
function filterCompletions(offers, typed) {
  const bare = typed.replace(/^["']/, "");
  const found = offers.filter(({ text }) => text.toLowerCase().replace(/^"/, "").includes(bare));
  const first = found.filter(({ text }) => text.toLowerCase().replace(/^"/, "").startsWith(bare));
  return [...first, ...found.filter((offer) => !first.includes(offer))].slice(0, 12);
}

/** @param {import("./fields.js").Fields} fields */
function fieldCompletions(fields) {
  return [...fields.all.values()].map(({ path, types }) => ({ text: path, note: [...types.keys()].map(typeName).join(" or ") }));
}

/** @param {string} type */
function typeName(type) {
  return /** @type {Record<string, string>} */ ({ $date: "date", $numberDecimal: "decimal", $oid: "object id", $binary: "binary", $timestamp: "timestamp", $regularExpression: "regular expression", $code: "code", string: "text" })[type] ?? type;
}

/** @param {string} path @param {import("./fields.js").Fields} fields */
function valueCompletions(path, fields) {
  const field = fields.all.get(path.replace(/^["']|["']$/g, ""));
  return [...(field?.values.values() ?? [])].filter(hasShorthand).map((value) => ({ text: toShorthand(value), note: "" })).sort((one, other) => (one.text < other.text ? -1 : 1));
}

/** @param {any} value */
function hasShorthand(value) {
  return !["$numberDouble", "$timestamp", "$regularExpression", "$code", "$minKey", "$maxKey"].includes(tagOf(value) ?? "");
}

/** Format a value in the shorthand syntax. @param {any} value */
export function toShorthand(value) {
  const tag = tagOf(value);
  const inner = tag ? value.get(tag) : value;
  const text = String(tag === "$date" && inner instanceof Map ? new Date(Number(inner.get("$numberLong"))).toJSON() : inner);
  const isBare = BARE.test(text) && ![WORD, NUMBER, DATE].some((other) => other.test(text));
  return typeof value === "string" && !isBare ? JSON.stringify(text) : text;
}

const JSON_OPERATORS = ["$eq", "$ne", "$gt", "$gte", "$lt", "$lte", "$in", "$nin", "$exists", "$regex", "$elemMatch", "$size", "$all", "$type", "$not"];

/**
 * Complete field names and operators in a JSON filter.
 *
 * @param {string} text up to the cursor
 * @param {import("./fields.js").Fields} fields
 * @returns {{begin: number, offers: Completion[]}}
 */
function completeJson(text, fields) {
  const found = /[{,]\s*(["'][^"']*|[\p{L}\p{N}_.$]*)$/u.exec(text);
  if (!found) return { begin: text.length, offers: [] };
  const typed = found[1].toLowerCase();
  const begin = text.length - found[1].length;
  const isInCondition = /:\s*\{[^{}]*$/.test(text);
  const names = isInCondition ? JSON_OPERATORS.map((name) => ({ text: `"${name}"`, note: "" })) : fieldCompletions(fields).map(({ text: name, note }) => ({ text: JSON.stringify(name), note }));
  return { begin, offers: filterCompletions(names, typed) };
}
