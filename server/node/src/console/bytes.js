// Converts the bytes of keys and values to text.

const hex = (byte) => byte.toString(16).padStart(2, "0");
const encode = (bytes) => Array.from(bytes, (byte) => `%${hex(byte)}`).join("");

// Returns the bytes of a key or a value, which a node sends as text or as base64.
function bytesOf(item, name) {
  if (name in item) return new TextEncoder().encode(item[name]);
  return Uint8Array.from(atob(item[`${name}_base64`]), (c) => c.charCodeAt(0));
}

// Returns the text in some bytes, or `null` if they are not UTF-8. If they were cut, the last character may be incomplete.
function textOf(bytes, isCut = false) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isCut });
  } catch {
    return null;
  }
}

// Returns bytes for people. Escapes what is invisible, and what could change the text around it.
function readable(bytes, { isCut = false, keepsLines = false } = {}) {
  const escape = (c) => (keepsLines && "\n\t".includes(c) ? c : c === "\n" ? "\\n" : `\\u{${c.codePointAt(0).toString(16)}}`);
  const text = textOf(bytes, isCut)?.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, escape) ??
    Array.from(bytes, (b) => (b >= 32 && b < 127 && b !== 92 ? String.fromCharCode(b) : `\\x${hex(b)}`)).join("");
  return isCut ? `${text}…` : text;
}
