/** The scenario of test_failover.py in TypeScript. Its argument is a file that only the holder of the lock creates. */

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { rmSync, writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { type Change, Client, type Entry } from "mainstay-client";

const ACCOUNTS = 16;
const MARKER = process.argv[2]!;

const db = new Client();
const events = new EventEmitter();
const rounds: Record<string, number> = {};
const longestMs: Record<string, number> = {};
const moved = Array<number>(ACCOUNTS).fill(0);
const cache: Record<string, string> = {};
let cachedLsn = 0;
/** When each value of the counter was acknowledged. */
const acknowledged = new Map<number, number>();

const account = (number: number) => `bank/account/${number}`;
const plus = (entry: Entry | undefined, amount: number) => String(Number(entry!.value) + amount);

async function until(isDone: () => boolean): Promise<void> {
  while (!isDone()) await once(events, "change");
}

function noteTime(name: string, began: number): void {
  longestMs[name] = Math.max(longestMs[name] ?? 0, Math.round(performance.now() - began));
}

async function timed<T>(name: string, call: () => Promise<T>): Promise<T> {
  const began = performance.now();
  const result = await call();
  noteTime(name, began);
  return result;
}

async function transfer(round: number): Promise<void> {
  const amounts = new Map([
    [round % ACCOUNTS, -round],
    [(round + 1 + (round % 3)) % ACCOUNTS, round],
  ]);
  await timed("transaction", () =>
    db.transaction(async (tx) => {
      for (const [number, amount] of amounts) tx.put(account(number), plus(await tx.get(account(number)), amount));
    }),
  );
  for (const [number, amount] of amounts) moved[number]! += amount;
}

async function increment(): Promise<void> {
  acknowledged.set(await timed("increment", () => db.increment("bank/count")), performance.now());
}

async function holdLock(): Promise<void> {
  const lock = await timed("lock", () => db.lock("bank/lock", { ttlMs: 30_000 }));
  writeFileSync(MARKER, "", { flag: "wx" });
  const entry = await timed("get", () => db.get("bank/guarded"));
  await timed("put", () => db.put("bank/guarded", plus(entry, 1)));
  rmSync(MARKER);
  await timed("unlock", () => lock.unlock());
}

/** Adds a change to the cache, which must be consistent after each one. */
function apply(change: Change): void {
  for (const operation of change.operations) {
    if (operation.op === "delete") delete cache[operation.key];
    if (operation.op !== "put") continue;
    if (operation.key === "bank/count") {
      assert.equal(plus(operation, -1), cache[operation.key]);
      noteTime("watch", acknowledged.get(Number(operation.value)) ?? performance.now());
    }
    cache[operation.key] = operation.value.toString();
  }
  const total = moved.reduce((sum, _, number) => sum + Number(cache[account(number)]), 0);
  assert(total === 1000 * ACCOUNTS && change.lsn > cachedLsn, `the cache is wrong after LSN ${change.lsn}`);
  cachedLsn = change.lsn;
  events.emit("change");
}

async function feedCache(after: number): Promise<void> {
  for await (const change of db.watch({ prefix: "bank/", after })) apply(change);
}

async function catchUp(): Promise<void> {
  const { lsn } = await db.put("bank/mark", "");
  await until(() => cachedLsn >= lsn);
}

const lsn = await db.lsn();
for await (const { key, value } of db.scan({ prefix: "bank/", atLsn: lsn })) cache[key] = value.toString();
const feeding = feedCache(lsn);
const activities = { transfer, "transfer 2": transfer, increment, lock: holdLock };
let isOver = false;
const workers = Object.entries(activities).map(async ([name, activity]) => {
  for (let round = 1; !isOver; round++) {
    await activity(round);
    rounds[name] = round;
    events.emit("change");
    // The pause leaves processor time for the nodes, and turns at the lock for Python.
    await setTimeout(10);
  }
});
for await (const line of createInterface(process.stdin)) {
  const before = { ...rounds };
  for (const name in activities) await until(() => (rounds[name] ?? 0) >= (before[name] ?? 0) + 20);
  await catchUp();
  console.log(`${line}progress`);
}
isOver = true;
await Promise.all(workers);
await catchUp();
db.close();
await assert.rejects(feeding, { code: "CLOSED" });
console.log(JSON.stringify({ rounds, longest_ms: longestMs, moved, cache }));
