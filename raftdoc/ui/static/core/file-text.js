/** The text of a file that somebody has saved, whatever its encoding is. */

/** What a file may be in that is not UTF-8 and does not say it: the bytes do not tell, so the user looks. */
export const ENCODINGS = /** @type {const} */ ({
  "windows-1252": "Windows, Western Europe",
  "windows-1250": "Windows, Central Europe",
  "windows-1254": "Windows, Turkish",
  "windows-1251": "Windows, Cyrillic",
  "windows-1253": "Windows, Greek",
  macintosh: "old Macintosh",
  shift_jis: "Japanese",
  gbk: "Chinese",
  "euc-kr": "Korean",
});

const WORD_MAX = 40;

/** @typedef {keyof typeof ENCODINGS} Encoding */

/**
 * Return the text of a file in UTF-8, or in UTF-16 if it says so at its beginning; null: it is in another encoding.
 *
 * @param {ArrayBuffer} data
 * @returns {string | null}
 */
export function unicodeText(data) {
  const [first, second] = new Uint8Array(data, 0, Math.min(2, data.byteLength));
  const encoding = first === 0xff && second === 0xfe ? "utf-16le" : first === 0xfe && second === 0xff ? "utf-16be" : "utf-8";
  let text;
  try {
    text = new TextDecoder(encoding, { fatal: true }).decode(data);
  } catch {
    return checked(new Uint8Array(data).includes(0), null);
  }
  return checked(text.includes("\0"), text);
}

/**
 * @template T
 * @param {boolean} hasZeros
 * @param {T} text
 */
function checked(hasZeros, text) {
  if (hasZeros) throw new Error("This is no text file. `raftdoc import` also reads Excel, Parquet and compressed files.");
  return text;
}

/** @param {ArrayBuffer} data @param {Encoding} encoding */
export function textIn(data, encoding) {
  return new TextDecoder(encoding).decode(data);
}

/** The first word that the encoding decides about. @param {string} text */
export function tellingWord(text) {
  const at = text.search(/[^\x00-\x7f]/);
  if (at < 0) return "";
  // The time of this pattern grows with the square of a word's length, and binary data is one long word.
  const near = text.slice(Math.max(0, at - WORD_MAX / 2), at + WORD_MAX);
  return /[^\s,;"]*[^\x00-\x7f][^\s,;"]*/.exec(near)?.[0].slice(0, WORD_MAX) ?? "";
}
