/** Decodes a text file, whatever its encoding is. */

import { FREQUENT_CODES, implausibleShare } from "./plausibility.js";
import { LINE_END } from "./tables.js";

/** The encodings offered for a file that is not UTF-8, from most to least likely. */
export const ENCODINGS = /** @type {const} */ ({
  "windows-1252": "Windows, Western Europe",
  "windows-1250": "Windows, Central Europe",
  "windows-1254": "Windows, Turkish",
  "windows-1251": "Windows, Cyrillic",
  "windows-1253": "Windows, Greek",
  "iso-8859-15": "ISO, Western Europe",
  "iso-8859-2": "ISO, Central Europe",
  "iso-8859-7": "ISO, Greek",
  gbk: "Chinese, GBK or GB18030",
  shift_jis: "Japanese, Shift-JIS",
  "euc-kr": "Korean, EUC-KR",
  big5: "Chinese, Big5",
  "euc-jp": "Japanese, EUC-JP",
  "windows-1257": "Windows, Baltic",
  macintosh: "old Macintosh",
  "koi8-r": "Cyrillic, KOI8-R",
  ibm866: "DOS, Cyrillic",
  "windows-874": "Windows, Thai",
  "windows-1255": "Windows, Hebrew",
  "windows-1256": "Windows, Arabic",
  "iso-8859-3": "ISO, Southern Europe",
  "iso-8859-4": "ISO, Northern Europe",
  "iso-8859-5": "ISO, Cyrillic",
  "iso-8859-6": "ISO, Arabic",
  "iso-8859-10": "ISO, Nordic",
  "iso-8859-13": "ISO, Baltic",
  "iso-8859-14": "ISO, Celtic",
  "iso-8859-16": "ISO, South-Eastern Europe",
  "x-mac-cyrillic": "old Macintosh, Cyrillic",
  "koi8-u": "Ukrainian, KOI8-U",
});
/** The encodings after this many are never preselected. */
const COMMON_COUNT = 13;
/** Nearly any bytes form words in these encodings, so they count only if they fit better than the common ones. */
const EASY_TO_FIT = new Set(["koi8-r", "koi8-u", "ibm866", "iso-8859-5", "iso-8859-6", "windows-874", "windows-1255", "windows-1256"]);

const WORD_MAX = 40;
const SAMPLE_BYTES = 32 * 1024;
/** Real files have some odd words: names with rare characters, product codes, formulas. */
const IMPLAUSIBLE_SHARE_MAX = 0.2;
/** A decoder produces these characters for bytes that are undefined in its encoding. */
const UNDECODABLE = /[\x80-\x9f\ufffd]/;
/** Two bytes in another encoding can be valid UTF-8 by chance, but they rarely decode to one of these characters. */
const UTF8_AMONG_ALPHABETS = /[\xa0-\u017f\u2000-\u20ff]|[^\x00-\x7f]{2}/;
/** In East Asian encodings, whole words can be valid UTF-8, but they then read as an arbitrary mix of scripts. */
const UTF8_AMONG_EAST_ASIAN = /[a-z][\xc0-\u017f]|[\xc0-\u017f][a-z]|[\u3000-\ud7a3]{2}|[\u0386-\u045f]{4}/;
/** A Japanese word in ISO-2022-JP. All its bytes are ASCII, so it is valid UTF-8 too. */
const ISO_2022_JP = /\x1b\$[@B](?:[!-~]{2})+\x1b\([BJ]/;

/** @typedef {keyof typeof ENCODINGS} Encoding */

/**
 * Decode a file as UTF-8, or as UTF-16 if it starts with a byte order mark. Return null if it has another encoding.
 *
 * @param {ArrayBuffer} data
 * @returns {string | null}
 */
export function decodeUnicode(data) {
  const [first, second] = new Uint8Array(data, 0, Math.min(2, data.byteLength));
  const encoding = first === 0xff && second === 0xfe ? "utf-16le" : first === 0xfe && second === 0xff ? "utf-16be" : "utf-8";
  let text;
  try {
    text = new TextDecoder(encoding, { fatal: true }).decode(data);
  } catch {
    return rejectBinary(new Uint8Array(data).includes(0), null);
  }
  return rejectBinary(text.includes("\0"), ISO_2022_JP.test(text) ? new TextDecoder("iso-2022-jp", { fatal: true }).decode(data) : text);
}

/**
 * @template T
 * @param {boolean} hasZeros
 * @param {T} text
 */
function rejectBinary(hasZeros, text) {
  if (hasZeros) throw new Error("This is no text file. `raftdoc import` also reads Excel, Parquet and compressed files.");
  return text;
}

/** @param {ArrayBuffer} data @param {Encoding} encoding */
export function decodeAs(data, encoding) {
  return new TextDecoder(encoding).decode(data);
}

/**
 * Return all encodings, the most plausible first, each with a word of the file as a preview.
 * `isSure` means that all plausible encodings give the same text, so that the user need not choose.
 *
 * @param {ArrayBuffer} data
 */
export function rankEncodings(data) {
  const sample = sampleOf(new Uint8Array(data));
  const all = /** @type {Encoding[]} */ (Object.keys(ENCODINGS)).map((encoding, index) => {
    const text = new TextDecoder(encoding).decode(sample);
    const share = UNDECODABLE.test(text) ? Infinity : implausibleShare(text, encoding);
    return { encoding, text, share, isCommon: index < COMMON_COUNT };
  });
  const least = Math.min(...all.filter((each) => each.isCommon).map((each) => each.share));
  const ranked = all.map(({ encoding, text, share, isCommon }) => {
    const isTolerable = share <= IMPLAUSIBLE_SHARE_MAX;
    // The Macintosh reads the capitals of Windows-1251 as symbols and rare letters, and shares most lowercase letters.
    const mustFitBetter = EASY_TO_FIT.has(encoding) || (encoding === "x-mac-cyrillic" && !/[А-Я]/.test(text));
    const isCandidate = isTolerable && (encoding in FREQUENT_CODES || (mustFitBetter ? share < least : share <= least));
    return { encoding, text, share, isCommon, isTolerable, isCandidate, word: firstNonAsciiWord(text) };
  });
  // Neighbouring encodings share most letters, so add a word that tells a candidate from the earlier ones.
  const candidates = ranked.filter((each) => each.isCandidate);
  for (const each of candidates) {
    const twin = candidates.find((other) => other.text !== each.text && other.word === each.word);
    const ours = each.text.split(/\s/);
    const at = twin?.text.split(/\s/).findIndex((word, index) => word !== ours[index]) ?? -1;
    if (at >= 0) for (const other of candidates) other.word += ` ${firstNonAsciiWord(other.text.split(/\s/)[at] ?? "")}`;
  }
  ranked.sort((a, b) => Number(b.isCandidate) - Number(a.isCandidate) || Math.min(a.share, 2) - Math.min(b.share, 2));
  const texts = new Set(ranked.filter((each) => each.isCandidate).map((each) => each.text));
  return { ranked, isSure: texts.size === 1 && ranked[0].isCommon };
}

/** Return the first distinct cells that are not ASCII, one per line. @param {Uint8Array} bytes */
function sampleOf(bytes) {
  const cells = new Set();
  const decoder = new TextDecoder("windows-1252");
  const ends = new TextEncoder().encode('\r\n\t,;"');
  /** @type {number[]} */
  const sample = [];
  let start = 0;
  let isAscii = true;
  for (let at = 0; at <= bytes.length && sample.length < SAMPLE_BYTES; at++) {
    if (bytes[at] > 0x7f) isAscii = false;
    else if (at === bytes.length || (bytes[at] < 0x40 && ends.includes(bytes[at]))) {
      const cell = isAscii ? null : bytes.subarray(start, at);
      if (cell && cells.size < cells.add(decoder.decode(cell)).size) {
        for (const byte of cell) sample.push(byte);
        sample.push(0x0a);
      }
      start = at + 1;
      isAscii = true;
    }
  }
  return new Uint8Array(sample);
}

/**
 * Reject an encoding unless it decodes every line: the user chose it after seeing only one word.
 *
 * @param {ArrayBuffer} data
 * @param {Encoding} encoding
 */
export function checkEncoding(data, encoding) {
  const linesIn = (/** @type {string} */ name) => new TextDecoder(name).decode(data).split(LINE_END);
  const likelyUtf8 = encoding in FREQUENT_CODES ? UTF8_AMONG_EAST_ASIAN : UTF8_AMONG_ALPHABETS;
  const mixed = linesIn("utf-8").findIndex((line) => likelyUtf8.test(line) && !UNDECODABLE.test(line));
  if (mixed >= 0) throw new Error(`Line ${mixed + 1} seems to be in UTF-8, but other lines are not. Choose another encoding, or find them with raftdoc import.`);
  const unfit = linesIn(encoding).findIndex((line) => UNDECODABLE.test(line));
  if (unfit >= 0) throw new Error(`Line ${unfit + 1} is not in this encoding. Choose another one, or use raftdoc import, which knows more of them.`);
}

/** Return the first word with a non-ASCII character, as a sample for choosing the encoding. @param {string} text */
export function firstNonAsciiWord(text) {
  const at = text.search(/[^\x00-\x7f]/);
  if (at < 0) return "";
  // Limit the input: the pattern takes quadratic time in the length of a word, and binary data is one long word.
  const near = text.slice(Math.max(0, at - WORD_MAX / 2), at + WORD_MAX);
  return /[^\s,;"]*[^\x00-\x7f][^\s,;"]*/.exec(near)?.[0].slice(0, WORD_MAX) ?? "";
}
