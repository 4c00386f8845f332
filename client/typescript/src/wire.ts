/** Keys, values and durations as the HTTP API takes and returns them. */

/** A key or a value. Text is stored as UTF-8. */
export type Bytes = string | Uint8Array;

export interface CallOptions {
  /** Ends the call, which then fails with the code CANCELED. */
  signal?: AbortSignal | undefined;
}

/** An object from a node. A field with bytes is text, or has the ending `_base64`. */
export type Fields = Record<string, string | number | undefined>;

export function toBuffer(bytes: Bytes): Buffer {
  // `Buffer.from` would also take an array, and would replace half of a surrogate pair.
  if (typeof bytes === "string" ? !bytes.isWellFormed() : !(bytes instanceof Uint8Array)) {
    throw new TypeError("a key or a value must be well-formed text or a Uint8Array");
  }
  return Buffer.from(bytes);
}

export function toBase64(bytes: Bytes): string {
  return toBuffer(bytes).toString("base64");
}

/** Encodes bytes for a URL. `URLSearchParams` takes only text. */
export function toParameter(bytes: Bytes): string {
  return toBuffer(bytes).toString("latin1").replace(/[^\w/.-]/g, (char) => `%${Buffer.from(char, "latin1").toString("hex")}`);
}

export function fromField(fields: Fields, name: string): Buffer {
  const base64 = fields[`${name}_base64`];
  return base64 === undefined ? Buffer.from(String(fields[name] ?? "")) : Buffer.from(String(base64), "base64");
}

export function toDuration(milliseconds: number): string {
  if (!(milliseconds > 0)) throw new RangeError(`ttlMs must be a number of milliseconds, not ${milliseconds}`);
  return `${Math.ceil(milliseconds)}ms`;
}

/** Without types, a misspelled option would silently lose its condition, or select all keys. */
export function checkOptions(options: object, known: string[]): void {
  const isObject = typeof options === "object" && options !== null;
  const unknown = isObject ? Object.keys(options).find((name) => !known.includes(name)) : String(options);
  if (unknown !== undefined) throw new TypeError(`unexpected "${unknown}"; pass an object with ${known.join(", ")}`);
}
