/** Gets and scans. */

import { send } from "./call.ts";
import type { Cluster, Request } from "./cluster.ts";
import { type Bytes, type CallOptions, type Fields, fromField, toBase64, toParameter } from "./wire.ts";

export interface Entry {
  /** The key as text. For a key that is not UTF-8, use `keyBytes`. */
  key: string;
  keyBytes: Buffer;
  value: Buffer;
  /** The LSN of the write that has set the value. */
  version: number;
  expiresAt?: Date;
}

/** The keys of a scan. `start` is inclusive, and `end` is exclusive. */
export interface Range {
  prefix?: Bytes;
  start?: Bytes;
  end?: Bytes;
  limit?: number;
  reverse?: boolean;
  keysOnly?: boolean;
}

export const RANGE_FIELDS: string[] = ["prefix", "start", "end", "limit", "reverse", "keysOnly"];

/** The response to a get, or to one request of a scan. */
export interface Page {
  entries: Fields[];
  lsn: number;
  next_page?: string;
  conditions?: unknown[];
  timeline: string | undefined;
}

/** Sends one read. The path of the request ends in its query. */
export type Reader = (request: Request) => Promise<Page>;

export function toEntry(fields: Fields): Entry {
  const keyBytes = fromField(fields, "key");
  const expiry = fields.expiry_us ? { expiresAt: new Date(Number(fields.expiry_us) / 1000) } : {};
  return { key: keyBytes.toString(), keyBytes, value: fromField(fields, "value"), version: Number(fields.version), ...expiry };
}

export async function read(cluster: Cluster, request: Request): Promise<Page> {
  // Otherwise, a write with an unknown outcome could appear after this read.
  const { unknown, settled } = cluster;
  const { body, timeline } = await send(cluster, { ...request, path: request.path + (unknown > settled ? "&settled" : "") });
  cluster.settled = unknown;
  return { ...(JSON.parse(body) as Page), timeline };
}

export function getRequest(keys: readonly Bytes[], { signal }: CallOptions, query = ""): Request {
  return { method: "POST", path: `/v1/get?${query}`, body: JSON.stringify({ keys_base64: keys.map(toBase64) }), signal };
}

/** Returns all entries of a range. Its limit is only the size of the pages. */
export async function* scan(reader: Reader, range: Range & CallOptions, lsn?: number): AsyncGenerator<Entry, void> {
  const { prefix = "", start = "", end = "", limit = Infinity, reverse = false, keysOnly = false, signal } = range;
  let path: string | undefined = `/v1/scan?prefix=${toParameter(prefix)}&start=${toParameter(start)}&end=${toParameter(end)}`;
  path += `&limit=${Math.min(limit, 1000)}&reverse=${reverse}&keys_only=${keysOnly}${lsn ? `&lsn=${lsn}` : ""}`;
  let timeline: string | undefined;
  while (path) {
    const page: Page = await reader({ method: "GET", path, timeline, signal });
    yield* page.entries.map(toEntry);
    timeline = page.timeline;
    // The next page repeats the query. Without these, it would grow with each page.
    path = page.next_page?.replace(/&(settled|transaction)=/g, "");
  }
}

export async function* limited(entries: AsyncIterable<Entry>, limit: number = Infinity): AsyncGenerator<Entry, void> {
  let count = 0;
  for await (const entry of entries) {
    yield entry;
    if (++count >= limit) return;
  }
}
