/** Serializable transactions: a function reads at one LSN, and its writes commit if what it has read is unchanged. */

import { interrupted } from "./call.ts";
import type { Cluster, Request } from "./cluster.ts";
import { ConditionFailed, Indeterminate, refusedWith } from "./errors.ts";
import { type Entry, getRequest, limited, type Page, type Range, RANGE_FIELDS, read, scan, toEntry } from "./read.ts";
import { sleep } from "./signals.ts";
import { type Bytes, checkOptions, toBase64, toBuffer } from "./wire.ts";
import { type Lifetime, type Operation, write, type WriteOptions } from "./write.ts";

export async function transact<T>(cluster: Cluster, run: (tx: Transaction) => T | Promise<T>, options: WriteOptions): Promise<T> {
  const deadline = performance.now() + cluster.settings.timeoutMs;
  for (let conflicts = 1; ; conflicts++) {
    const began = performance.now();
    const tx = new Transaction(cluster, options, conflicts > 1);
    try {
      return await tx.commit(run);
    } catch (error) {
      // A read that the function has not awaited can report a conflict after the commit was sent.
      if (!tx.conflict || error instanceof Indeterminate) throw error;
    }
    // The pause grows, so that many transactions can take turns. Its limit grows slowly, so that an unlucky one does not stall.
    const pauseMsMax = Math.min((performance.now() - began) * 2 ** conflicts, 50 * conflicts ** 2, 5000);
    await sleep(Math.random() * pauseMsMax, options.signal);
    if (options.signal?.aborted || performance.now() > deadline) {
      throw interrupted(cluster, options.signal, ` after ${conflicts} conflicts; the last one: ${tx.conflict}`);
    }
  }
}

/** One run of a transaction. Its reads see one moment, and its own writes. */
export class Transaction {
  /** @internal Why this run has written nothing, if another run can succeed. */
  conflict: string | undefined;
  readonly #cluster: Cluster;
  readonly #options: WriteOptions;
  readonly #isRepeated: boolean;
  /** The first read, which fixes the LSN of all others. */
  #first: Promise<Page> | undefined;
  #timeline: string | undefined;
  /** The conditions that the node has returned for the reads, as JSON. */
  readonly #reads = new Set<string>();
  readonly #operations: Operation[] = [];
  /** The own writes, by their keys in base64. A deleted key has no entry. */
  readonly #written = new Map<string, Entry | undefined>();
  #hasReturned = false;

  /** @internal */
  constructor(cluster: Cluster, options: WriteOptions, isRepeated: boolean) {
    this.#cluster = cluster;
    this.#options = options;
    this.#isRepeated = isRepeated;
  }

  /** Returns the entry of a key, or `undefined` if the key does not exist. */
  async get(key: Bytes): Promise<Entry | undefined> {
    if (this.#written.has(toBase64(key))) return this.#written.get(toBase64(key));
    return (await this.#read(getRequest([key], {}))).entries.map(toEntry)[0];
  }

  /** Any change in the pages that the scan has fetched is a conflict. Set a limit if you need only the first entries. */
  scan(range: Range = {}): AsyncGenerator<Entry, void> {
    checkOptions(range, RANGE_FIELDS);
    return limited(this.#withOwnWrites(range, new Map(this.#written)), range.limit);
  }

  /** Sets a key with the commit. */
  put(key: Bytes, value: Bytes, lifetime: Lifetime = {}): void {
    checkOptions(lifetime, ["ttlMs", "lease"]);
    const entry = toEntry({ key_base64: toBase64(key), value_base64: toBase64(value), version: 0 });
    this.#add({ op: "put", key: toBuffer(key), value: toBuffer(value), ...lifetime }, entry);
  }

  /** Deletes a key with the commit. */
  delete(key: Bytes): void {
    this.#add({ op: "delete", key: toBuffer(key) }, undefined);
  }

  /** @internal Calls the function, and commits its writes. */
  async commit<T>(run: (tx: Transaction) => T | Promise<T>): Promise<T> {
    const result = await Promise.try(run, this).finally(() => (this.#hasReturned = true));
    if (this.conflict) throw new Error(this.conflict);
    if (this.#operations.length === 0) return result;
    const reads = [...this.#reads];
    try {
      const conditions = reads.map((condition) => JSON.parse(condition) as unknown);
      await write(this.#cluster, this.#operations, this.#options, { conditions, timeline: this.#timeline });
      return result;
    } catch (error) {
      // The conditions in the options come last. If one of them is not met, another run cannot help.
      if (error instanceof ConditionFailed) {
        if (error.condition < reads.length) this.conflict = `${reads[error.condition]!.slice(0, 300)} has changed`;
        error.condition -= reads.length;
      }
      throw this.#noticeLoss(error);
    }
  }

  #add(operation: Operation, entry: Entry | undefined): void {
    if (this.#hasReturned) throw new Error("the function of this transaction has already returned; await all that it starts");
    this.#operations.push(operation);
    this.#written.set(toBase64(operation.key), entry);
  }

  async #read(request: Request): Promise<Page> {
    const send = (query: string) => {
      const path = `${request.path}&transaction${query}`;
      return read(this.#cluster, { ...request, path, timeline: this.#timeline, signal: this.#options.signal });
    };
    // After a conflict, wait for the writes that are being committed. Otherwise, a writer without pauses always wins.
    const reading = this.#first?.then(({ lsn }) => send(request.path.includes("&lsn=") ? "" : `&lsn=${lsn}`));
    const page = await (reading ?? (this.#first = send(this.#isRepeated ? "&settled" : ""))).catch((error: unknown) => {
      throw this.#noticeLoss(error);
    });
    this.#timeline = page.timeline;
    page.conditions?.forEach((condition) => this.#reads.add(JSON.stringify(condition)));
    return page;
  }

  #noticeLoss(error: unknown): unknown {
    const isRestored = refusedWith(error, "WRONG_CLUSTER") && this.#timeline && this.#timeline !== this.#cluster.timeline;
    if (isRestored || refusedWith(error, "HISTORY_GONE")) this.conflict = String(error);
    return error;
  }

  async *#withOwnWrites(range: Range, written: Map<string, Entry | undefined>): AsyncGenerator<Entry, void> {
    const [prefix, start, end] = [range.prefix, range.start, range.end].map((bytes) => toBuffer(bytes ?? "")) as [Buffer, Buffer, Buffer];
    const isInRange = ({ keyBytes: key }: Entry) =>
      key.subarray(0, prefix.length).equals(prefix) && key.compare(start) >= 0 && (end.length === 0 || key.compare(end) < 0);
    const order = (a: Entry, b: Entry) => a.keyBytes.compare(b.keyBytes) * (range.reverse ? -1 : 1);
    const own = [...written.values()].filter((entry) => entry !== undefined).filter(isInRange).sort(order);
    for await (const entry of scan((request) => this.#read(request), range)) {
      while (own[0] && order(own[0], entry) <= 0) yield own.shift()!;
      if (!written.has(toBase64(entry.keyBytes))) yield entry;
    }
    yield* own;
  }
}
