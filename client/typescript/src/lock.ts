/** Locks: a key with a lease, which only one client at a time can create. `proto/README.md` states the rules. */

import { interrupted, PAUSE_MS_MAX } from "./call.ts";
import type { Cluster } from "./cluster.ts";
import { ConditionFailed, Indeterminate, NotExecuted, refusedWith } from "./errors.ts";
import { grant, type Lease } from "./lease.ts";
import { getRequest, read } from "./read.ts";
import { onAbort, sleep } from "./signals.ts";
import { watch } from "./watch.ts";
import { type Bytes, type CallOptions, toBase64 } from "./wire.ts";
import { type Condition, write } from "./write.ts";

export interface Lock extends AsyncDisposable {
  /** The fencing token, which is higher than that of every earlier holder. */
  readonly token: number;
  /** Requires that this is still the holder. Pass it with each write, because a holder can be paused. */
  readonly condition: Condition;
  /** Its `signal` and `isAlive` say when the lock is lost. */
  readonly lease: Lease;
  unlock(): Promise<void>;
}

/** The last waiter of each lock of a client. Only the first one claims. */
export type LockQueues = Map<string, Promise<unknown>>;

export async function lock(cluster: Cluster, queues: LockQueues, key: Bytes, ttlMs: number, options: CallOptions): Promise<Lock> {
  const name = toBase64(key);
  const earlier = Promise.resolve(queues.get(name));
  const turn = Promise.withResolvers<unknown>();
  using _aborting = onAbort(options.signal, () => turn.reject(interrupted(cluster, options.signal)));
  void earlier.then(turn.resolve);
  const taken = turn.promise.then(() => take(cluster, key, ttlMs, options));
  const last: Promise<unknown> = Promise.allSettled([earlier, taken]).then(() => queues.get(name) === last && queues.delete(name));
  queues.set(name, last);
  return await taken;
}

async function take(cluster: Cluster, key: Bytes, ttlMs: number, options: CallOptions): Promise<Lock> {
  for (;;) {
    const lease = await grant(cluster, ttlMs, options);
    const release = () => lease[Symbol.asyncDispose]();
    try {
      const token = await claim(cluster, key, lease, options);
      const condition = { key, version: token };
      if (lease.isAlive) return { token, condition, lease, unlock: () => lease.revoke(), [Symbol.asyncDispose]: release };
    } catch (error) {
      void release();
      // A claim with an unknown outcome ends with its lease.
      if (error instanceof Indeterminate) {
        throw new NotExecuted(error.code, "the lock was not taken", { cause: error, reason: error.reason });
      }
      if (!refusedWith(error, "LEASE_GONE")) throw error;
    }
  }
}

/** Waits until it has created the key, and returns the key's version. */
async function claim(cluster: Cluster, key: Bytes, lease: Lease, { signal }: CallOptions): Promise<number> {
  for (;;) {
    try {
      // No failover may lose the claim, also in mode async.
      const options = { conditions: [{ key, exists: false }], ack: "replicated", signal } as const;
      return (await write(cluster, [{ op: "put", key, value: "", lease }], options)).lsn;
    } catch (error) {
      if (!(error instanceof ConditionFailed)) throw error;
    }
    // The holder may have left since the claim.
    const { entries, lsn } = await read(cluster, getRequest([key], { signal }));
    if (entries.length === 0) continue;
    try {
      for await (const { operations } of watch(cluster, { key, after: lsn, signal })) {
        if (operations.at(-1)?.op !== "put") break;
      }
    } catch {
      // The next claim shows whether the problem lasts.
      await sleep(PAUSE_MS_MAX, signal);
    }
  }
}
