import { Cluster } from "./cluster.ts";
import { grant, type Lease } from "./lease.ts";
import { type Lock, lock, type LockQueues } from "./lock.ts";
import { type Entry, getRequest, limited, type Range, RANGE_FIELDS, read, scan, toEntry } from "./read.ts";
import { type ClientOptions, readSettings } from "./settings.ts";
import { transact, type Transaction } from "./transaction.ts";
import { type Change, currentLsn, type Selection, watch } from "./watch.ts";
import { type Bytes, type CallOptions, checkOptions } from "./wire.ts";
import { type Lifetime, type Operation, write, type WriteOptions, type Written } from "./write.ts";

/** Sends requests to one cluster. It connects with its first call. */
export class Client {
  readonly #cluster: Cluster;
  readonly #queues: LockQueues = new Map();

  constructor(options: ClientOptions = {}) {
    checkOptions(options, ["endpoints", "timeoutMs", "tls", "token", "tokenWithoutTls"]);
    this.#cluster = new Cluster(readSettings(options));
  }

  /** Returns the newest entry of a key, or `undefined` if the key does not exist. */
  async get(key: Bytes, options: CallOptions = {}): Promise<Entry | undefined> {
    checkOptions(options, ["signal"]);
    return (await read(this.#cluster, getRequest([key], options))).entries.map(toEntry)[0];
  }

  async put(key: Bytes, value: Bytes, options: WriteOptions & Lifetime = {}): Promise<Written> {
    checkOptions(options, ["ttlMs", "lease", "conditions", "ack", "signal"]);
    const { ttlMs, lease, ...others } = options;
    return this.write([{ op: "put", key, value, ttlMs, lease }], others);
  }

  async delete(key: Bytes, options: WriteOptions = {}): Promise<Written> {
    return this.write([{ op: "delete", key }], options);
  }

  /** Adds to a number, and returns the sum. A missing key counts as 0. For sums beyond 2^53, pass a bigint. */
  increment(key: Bytes, by?: number, options?: WriteOptions): Promise<number>;
  increment(key: Bytes, by: bigint, options?: WriteOptions): Promise<bigint>;
  async increment(key: Bytes, by: number | bigint = 1, options: WriteOptions = {}): Promise<number | bigint> {
    const sum = (await this.write([{ op: "increment", key, by }], options)).incremented[0]!;
    if (typeof by === "bigint") return sum;
    if (Number.isSafeInteger(Number(sum))) return Number(sum);
    throw new RangeError(`the increment was executed, but its sum ${sum} is too large for a number; pass a bigint`);
  }

  /** Executes a batch of operations as one atomic write. */
  async write(operations: readonly Operation[], options: WriteOptions = {}): Promise<Written> {
    return write(this.#cluster, operations, options);
  }

  /** Returns a position that includes all acknowledged writes. A scan at it and a watch after it miss nothing. */
  async lsn(options: CallOptions = {}): Promise<number> {
    return currentLsn(this.#cluster, options);
  }

  /** Returns the entries of one moment in the order of their keys, also through a failover. */
  scan(range: Range & CallOptions & { atLsn?: number } = {}): AsyncGenerator<Entry, void> {
    checkOptions(range, [...RANGE_FIELDS, "atLsn", "signal"]);
    return limited(scan((request) => read(this.#cluster, request), range, range.atLsn), range.limit);
  }

  /** Returns each committed change once and in order, also through a failover. It ends only with an error. */
  watch(selection: Selection = {}): AsyncGenerator<Change, void> {
    checkOptions(selection, ["prefix", "key", "after", "signal"]);
    return watch(this.#cluster, selection);
  }

  /**
   * Calls a function as if no other write came in between, commits its writes together, and returns its result. If it
   * throws, nothing is written. After a conflict it runs again, so it should have no other effects.
   */
  async transaction<T>(run: (tx: Transaction) => T | Promise<T>, options: WriteOptions = {}): Promise<T> {
    return transact(this.#cluster, run, options);
  }

  /** Creates a lease with a time to live from one second to one day. */
  async lease(options: CallOptions & { ttlMs: number }): Promise<Lease> {
    checkOptions(options, ["ttlMs", "signal"]);
    return grant(this.#cluster, options.ttlMs, options);
  }

  /** Waits until it has the lock, or the signal is aborted. If the process dies, the lock is free after `ttlMs`. */
  async lock(key: Bytes, options: CallOptions & { ttlMs: number }): Promise<Lock> {
    checkOptions(options, ["ttlMs", "signal"]);
    return lock(this.#cluster, this.#queues, key, options.ttlMs, options);
  }

  /** Ends all calls and connections. Locks that are still held are lost, and become free after their time to live. */
  close(): void {
    this.#cluster.life.abort();
    this.#cluster.agent.destroy();
  }

  [Symbol.dispose](): void {
    this.close();
  }
}
