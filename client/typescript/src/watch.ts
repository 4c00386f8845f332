/** Watches. The node checks the ID of the last event, so a watch continues at any node. */

import type { IncomingMessage } from "node:http";
import { send } from "./call.ts";
import { BODY_BYTES_MAX, type Cluster } from "./cluster.ts";
import { parseFailure } from "./errors.ts";
import { type Entry, getRequest, read, toEntry } from "./read.ts";
import { onAbort, sleep } from "./signals.ts";
import { type Bytes, type CallOptions, type Fields, fromField, toParameter } from "./wire.ts";

/** The time without a heartbeat after which a watch leaves its node. Nodes send one each second. */
const SILENCE_MS = 2000;

/** The changes of a watch: those of a prefix or of one key, by default from now on. */
export interface Selection extends CallOptions {
  prefix?: Bytes;
  key?: Bytes;
  /** Starts after this LSN, or after the change with this ID. */
  after?: number | string | undefined;
}

/** One committed write. */
export interface Change {
  id: string;
  lsn: number;
  /** Whether the cluster has deleted the keys, because their time to live or their lease has ended. */
  isExpiry: boolean;
  operations: ChangeOperation[];
}

/** A deleted range includes `start`, but not `end`. An empty `end` means all later keys. */
export type ChangeOperation =
  | ({ op: "put" } & Entry)
  | { op: "delete"; key: string; keyBytes: Buffer }
  | { op: "delete_range"; start: Buffer; end: Buffer };

export async function currentLsn(cluster: Cluster, options: CallOptions): Promise<number> {
  return (await read(cluster, getRequest([], options, "transaction"))).lsn;
}

export async function* watch(cluster: Cluster, { prefix, key, after, signal }: Selection): AsyncGenerator<Change, void> {
  if (key !== undefined && prefix !== undefined) throw new TypeError("a watch takes either key or prefix");
  let path = key === undefined ? `/v1/watch?prefix=${toParameter(prefix ?? "")}` : `/v1/watch?key=${toParameter(key)}`;
  if (typeof after !== "string") path += `&after=${after ?? (await currentLsn(cluster, { signal }))}`;
  const headers = { "last-event-id": typeof after === "string" ? after : "" };
  for (;;) {
    const { response, node } = await send(cluster, { method: "GET", path, headers, isStream: true, signal });
    using _closing = onAbort(cluster.life.signal, () => response.destroy());
    using _aborting = onAbort(signal, () => response.destroy());
    for await (const { event, id, data = "" } of events(response)) {
      const failure = event === "failure" ? parseFailure(data) : undefined;
      if (signal?.aborted || failure?.code === "NOT_READY" || failure?.code === "NOT_PRIMARY") break;
      if (failure) throw failure;
      if (id && !event) yield toChange(id, data);
      headers["last-event-id"] = id ?? headers["last-event-id"];
    }
    if (cluster.current === node) cluster.current = (node + 1) % cluster.settings.nodes.length;
    await sleep(20, signal);
  }
}

/** Returns the fields of each complete event, until the connection breaks or is silent. */
async function* events(response: IncomingMessage): AsyncGenerator<Record<string, string | undefined>, void> {
  const expectMore = () => setTimeout(() => response.destroy(), SILENCE_MS);
  let silence = expectMore();
  let text = "";
  let wasLineEnd = false;
  try {
    for await (const part of response.setEncoding("utf8") as AsyncIterable<string>) {
      // The time that the program takes for a change is no silence of the node.
      clearTimeout(silence);
      text += part;
      // Searching all of a large event again after each part would take too long.
      if (part.includes("\n\n") || (wasLineEnd && part.startsWith("\n"))) {
        const complete = text.split("\n\n");
        text = complete.pop()!;
        for (const event of complete) yield Object.fromEntries(event.split("\n").map(toField));
      }
      if (text.length > BODY_BYTES_MAX) return;
      wasLineEnd = part.endsWith("\n");
      silence = expectMore();
    }
  } catch {
    // The watch continues at another node.
  } finally {
    clearTimeout(silence);
  }
}

function toField(line: string): [string, string] {
  const colon = line.indexOf(":");
  return [line.slice(0, colon), line.slice(colon + 2)];
}

function toChange(id: string, data: string): Change {
  const { lsn, is_expiry: isExpiry, operations } = JSON.parse(data) as { lsn: number; is_expiry: boolean; operations: Fields[] };
  const toOperation = (fields: Fields): ChangeOperation => {
    if (fields.op === "delete_range") return { op: fields.op, start: fromField(fields, "start"), end: fromField(fields, "end") };
    const entry = toEntry({ ...fields, version: lsn });
    return fields.op === "put" ? { op: fields.op, ...entry } : { op: "delete", key: entry.key, keyBytes: entry.keyBytes };
  };
  return { id, lsn, isExpiry, operations: operations.map(toOperation) };
}
