/** Leases. `proto/README.md` states the rules. */

import { send } from "./call.ts";
import type { Cluster } from "./cluster.ts";
import { refusedWith } from "./errors.ts";
import { onAbort, sleep } from "./signals.ts";
import { type CallOptions, toDuration } from "./wire.ts";

/** Only the wall clock includes a suspension of the machine, and only the monotonic one never goes back. */
function stopwatch(): () => number {
  const wall = Date.now();
  const monotonic = performance.now();
  return () => Math.max(Date.now() - wall, performance.now() - monotonic);
}

export async function grant(cluster: Cluster, ttlMs: number, { signal }: CallOptions): Promise<Lease> {
  const age = stopwatch();
  const { body } = await send(cluster, { method: "POST", path: `/v1/leases?ttl=${toDuration(ttlMs)}`, signal });
  return new Lease(cluster, (JSON.parse(body) as { id: string }).id, ttlMs, age);
}

/** Keeps keys alive as long as this client renews it, which it does in the background. */
export class Lease {
  readonly id: string;
  /** Aborted before the cluster can end the lease. */
  readonly signal: AbortSignal;
  readonly #life = new AbortController();
  readonly #cluster: Cluster;
  readonly #ttlMs: number;
  /** The time since just before the last successful request was sent. */
  #age: () => number;
  #revoked: Promise<unknown> | undefined;

  /** @internal */
  constructor(cluster: Cluster, id: string, ttlMs: number, age: () => number) {
    this.id = id;
    this.signal = this.#life.signal;
    this.#cluster = cluster;
    this.#ttlMs = ttlMs;
    this.#age = age;
    void this.#renew();
  }

  /** Whether the lease certainly still exists. A lost lease stays lost. */
  get isAlive(): boolean {
    // The margin is for the interval of the checks.
    if (this.#age() >= 0.9 * this.#ttlMs) this.#life.abort(new Error("the lease was lost"));
    return !this.signal.aborted;
  }

  /** Ends the lease, and deletes its keys. It waits for at most 5 s, and otherwise lets the lease expire. */
  async revoke(): Promise<void> {
    this.#life.abort(new Error("the lease has ended"));
    const path = `/v1/leases/${this.id}`;
    await (this.#revoked ??= send(this.#cluster, { method: "DELETE", path, isWrite: true, signal: AbortSignal.timeout(5000) }));
  }

  /** Revokes the lease. A failure must not hide the result of the block, and the lease ends anyway. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.revoke().catch(() => {});
  }

  async #renew(): Promise<void> {
    using _closing = onAbort(this.#cluster.life.signal, () => this.#life.abort(new Error("the client is closed")));
    // Timers stand still while the machine is suspended, so one timer for the end is not enough.
    using _checks = setInterval(() => this.isAlive, Math.min(this.#ttlMs / 20, 1000)).unref();
    while (this.isAlive) {
      await sleep(this.#ttlMs / 3 - this.#age(), this.signal, false);
      const age = stopwatch();
      try {
        await send(this.#cluster, { method: "POST", path: `/v1/leases/${this.id}`, isUrgent: true, signal: this.signal });
        if (this.isAlive) this.#age = age;
      } catch (error) {
        if (!refusedWith(error, "TIMEOUT")) break;
      }
    }
    // Others need not wait for a lease that this client has given up.
    await this[Symbol.asyncDispose]();
  }
}
