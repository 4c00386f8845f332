/** Writes. Each one is a batch with its own idempotency key. */

import { send } from "./call.ts";
import type { Cluster } from "./cluster.ts";
import { Indeterminate } from "./errors.ts";
import { Lease } from "./lease.ts";
import { type Bytes, type CallOptions, checkOptions, toBase64, toDuration } from "./wire.ts";

/** What a write waits for. */
export type Ack = "local" | "committed" | "replicated" | "archived";

export type Condition = { key: Bytes } & ({ exists: boolean } | { version: number } | { value: Bytes });

/** When the key of a put is deleted: after a time, or when a lease ends. */
export interface Lifetime {
  ttlMs?: number | undefined;
  lease?: Lease | undefined;
}

/** Increments are executed after all other operations of a batch. */
export type Operation =
  | ({ op: "put"; key: Bytes; value: Bytes } & Lifetime)
  | { op: "delete" | "delete_prefix"; key: Bytes }
  | { op: "increment"; key: Bytes; by?: number | bigint };

export interface WriteOptions extends CallOptions {
  /** Unless all conditions are met, nothing is written. */
  conditions?: readonly Condition[];
  ack?: Ack | undefined;
}

/** The acknowledgement of a write. */
export interface Written {
  /** The new version of each key that was written. */
  lsn: number;
  /** The level that the write has reached. */
  level: Ack;
  /** Whether the write may have fewer copies than intended. */
  isDegraded: boolean;
  /** The sums of the increments. */
  incremented: bigint[];
}

/** What a transaction has read: the conditions that the node has returned, and the timeline that they belong to. */
export interface Reads {
  conditions: unknown[];
  timeline: string | undefined;
}

export async function write(cluster: Cluster, operations: readonly Operation[], options: WriteOptions, reads?: Reads): Promise<Written> {
  checkOptions(options, ["conditions", "ack", "signal"]);
  const conditions = [...(reads?.conditions ?? []), ...(options.conditions ?? []).map(encode)];
  const body = JSON.stringify({ conditions, operations: operations.map(encode) });
  const headers = { "idempotency-key": crypto.randomUUID(), "mainstay-ack": options.ack ?? "committed" };
  const request = { method: "POST", path: "/v1/batch", headers, body, isWrite: true, timeline: reads?.timeline, signal: options.signal };
  const answer = await send(cluster, request).catch((error: unknown) => {
    if (error instanceof Indeterminate) cluster.unknown++;
    throw error;
  });
  // A sum has 64 bits, so it must be read from its text.
  const exactly = (_: string, value: unknown, text?: { source?: string }) => (typeof value === "number" ? BigInt(text!.source!) : value);
  const { lsn, incremented } = JSON.parse(answer.body, exactly) as { lsn: bigint; incremented: bigint[] };
  const { "mainstay-ack": level, "mainstay-degraded": degraded } = answer.response.headers;
  return { lsn: Number(lsn), level: level as Ack, isDegraded: degraded === "true", incremented };
}

/** Returns the JSON of an operation or a condition. The node refuses fields that do not fit together. */
function encode(item: Operation | Condition): object {
  checkOptions(item, ["op", "key", "value", "ttlMs", "lease", "by", "exists", "version"]);
  const { key, value, ttlMs, lease, by, ...others } = item as { key: Bytes; value?: Bytes; by?: number | bigint } & Lifetime;
  if (lease !== undefined && !(lease instanceof Lease)) throw new TypeError("lease must be the result of db.lease, or lock.lease");
  return {
    ...others,
    key_base64: toBase64(key),
    value_base64: value === undefined ? undefined : toBase64(value),
    ttl: ttlMs === undefined ? undefined : toDuration(ttlMs),
    lease: lease?.id,
    // eslint-disable-next-line @typescript-eslint/no-unsafe-assignment, @typescript-eslint/no-unsafe-call -- TypeScript 6 lacks rawJSON
    by: by === undefined ? undefined : JSON.rawJSON(String(BigInt(by))),
  };
}
