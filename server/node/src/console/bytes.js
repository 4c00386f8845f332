// Converts the bytes of keys and values to text, and what a user types back to bytes.
//
// A key has the escapes of the command line: \\, \n, \t, \r, \u{…} for a character, and \xNN for a byte that is not UTF-8.
// `parseKey(keyText(key))` must return the key, so that two keys never have the same text.

const NAME_BYTES_SHOWN = 256;

/** @type {Record<string, string>} */
const SHORT_ESCAPES = { "\\": "\\\\", "\n": "\\n", "\t": "\\t", "\r": "\\r" };
const ESCAPE = /(\\[\\ntr]|\\x[\da-fA-F]{2}|\\u\{[\da-fA-F]{1,6}\})/;
// Characters that have no shape of their own, or that pass for a space, a hyphen or a slash.
const UNCLEAR = /^\p{M}|[[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}\u2800\ufffc\ufffd\u2010-\u2013\u2212\u2215\u2044]--[ ]]/v;
// The Cyrillic and the Greek letters that pass for Latin ones.
const LIKE_LATIN = /[аеорсухѕіјһԁԛԝАВЕКМНОРСТХЅІЈονΑΒΕΖΗΙΚΜΝΟΡΤΥΧ]/gu;
const GRAPHEMES = new Intl.Segmenter("en", { granularity: "grapheme" });

/** @param {number} byte */
const hex = (byte) => byte.toString(16).padStart(2, "0");
/** @param {Uint8Array} bytes */
const encode = (bytes) => Array.from(bytes, (byte) => `%${hex(byte)}`).join("");
/** @param {string} text */
const utf8 = (text) => new TextEncoder().encode(text);
/** @param {string} character */
const escapeCharacter = (character) => SHORT_ESCAPES[character] ?? `\\u{${character.codePointAt(0)?.toString(16)}}`;

/**
 * Returns the bytes of a key or a value, which a node sends as text or as base64.
 * @param {Record<string, string>} item
 * @param {string} name
 */
function bytesOf(item, name) {
  if (name in item) return utf8(item[name]);
  return Uint8Array.from(atob(item[`${name}_base64`]), (c) => c.charCodeAt(0));
}

/**
 * Returns the text in some bytes, or `null` if they are not UTF-8. If they were cut, the last character may be incomplete.
 * @param {Uint8Array} bytes
 */
function textOf(bytes, isCut = false) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isCut });
  } catch {
    return null;
  }
}

/**
 * Returns bytes as ASCII, with an escape for each other byte.
 * @param {Uint8Array} bytes
 */
function binaryText(bytes) {
  const isPlain = (/** @type {number} */ byte) => byte >= 32 && byte < 127 && byte !== 92;
  return Array.from(bytes, (byte) => (isPlain(byte) ? String.fromCharCode(byte) : `\\x${hex(byte)}`)).join("");
}

/**
 * Returns a value for people. Escapes what is invisible, and what could change the text around it. Backslashes stay as they are,
 * because nobody types a value here, and JSON is full of them.
 * @param {Uint8Array} bytes
 */
function valueText(bytes, { isCut = false, keepsLines = false } = {}) {
  const escape = (/** @type {string} */ c) => (keepsLines && "\n\t".includes(c) ? c : escapeCharacter(c));
  const text = textOf(bytes, isCut)?.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, escape) ?? binaryText(bytes);
  return isCut ? `${text}…` : text;
}

/**
 * Escapes what a reader takes for one character, if other bytes look the same. An example is "e" with a combining accent.
 * @param {string} grapheme
 */
function escapeGrapheme(grapheme) {
  // This includes "…", with which the page marks a prefix.
  const passesForAscii = /^[ -~]+$/.test(grapheme.normalize("NFKC"));
  const isAmbiguous = passesForAscii || UNCLEAR.test(grapheme) || grapheme.normalize("NFC") !== grapheme;
  return grapheme.replace(isAmbiguous ? /[^ -~]|\\/gu : /\\/g, escapeCharacter);
}

/**
 * Escapes the letters that pass for Latin ones, unless the rest of the word shows that it is not Latin.
 * @param {string} word
 */
function escapeLikeLatin(word) {
  const rest = word.replace(LIKE_LATIN, "");
  return rest === "" || /\p{Script=Latin}/u.test(rest) ? word.replace(LIKE_LATIN, escapeCharacter) : word;
}

/**
 * Returns a key as text that no other key has, and that a user can type.
 * @param {Uint8Array} bytes
 */
function keyText(bytes) {
  const text = textOf(bytes);
  const graphemes = Array.from(GRAPHEMES.segment(text ?? ""), ({ segment }) => escapeGrapheme(segment));
  const escaped = text === null ? binaryText(bytes) : graphemes.join("").replace(/\p{L}+/gu, escapeLikeLatin);
  // A space is visible only between two other characters.
  return escaped.replace(/^ | $|(?<= ) /g, escapeCharacter);
}

/**
 * Returns the start of a long key, and a checksum (FNV-1a) that tells it from other keys with that start.
 * @param {Uint8Array} bytes
 */
function shortKeyText(bytes) {
  if (bytes.length <= NAME_BYTES_SHOWN) return keyText(bytes);
  const checksum = bytes.reduce((sum, byte) => Math.imul(sum ^ byte, 0x01000193), 0x811c9dc5) >>> 0;
  const start = bytes.subarray(0, NAME_BYTES_SHOWN);
  const wholeCharacters = textOf(start, true);
  return `${keyText(wholeCharacters === null ? start : utf8(wholeCharacters))}… (checksum ${checksum.toString(16)})`;
}

/**
 * Returns the bytes that a match of `ESCAPE` stands for.
 * @param {string} escape
 */
function parseEscape(escape) {
  if (escape[1] === "x") return Uint8Array.of(parseInt(escape.slice(2), 16));
  const short = Object.keys(SHORT_ESCAPES).find((character) => SHORT_ESCAPES[character] === escape);
  if (short) return utf8(short);
  const code = parseInt(escape.slice(3), 16);
  const isCharacter = code <= 0x10ffff && String.fromCodePoint(code).isWellFormed();
  return utf8(isCharacter ? String.fromCodePoint(code) : escape);
}

/**
 * Returns the key that a user has typed. A backslash that starts no escape stands for itself.
 * @param {string} text
 */
function parseKey(text) {
  const parts = text.split(ESCAPE).map((part, i) => (i % 2 ? parseEscape(part) : utf8(part)));
  return Uint8Array.from(parts.flatMap((bytes) => [...bytes]));
}
