import assert from "node:assert/strict";
import { hash, randomInt } from "node:crypto";
import { test } from "node:test";
import type { Change, Operation, Transaction } from "../src/index.ts";
import { connect, describe, startNode } from "./nodes.ts";

const bytes = (text: string) => Buffer.from(text, "latin1");

test("keys and values stay as they are", async (t) => {
  const db = connect(t, (await startNode(t)).http);
  for (const [key, value] of [
    ["a/../b?c#d+ %ü", "\ufeffgrößer \u2028😀".repeat(20_000)],
    [bytes("\x00\xff"), new Uint8Array([0, 0xff])],
    ["empty", ""],
    ["largest", Buffer.alloc(16 << 20, 0xff)],
  ] as const) {
    const { lsn } = await db.put(key, value);
    const entry = await db.get(key);
    assert(entry?.keyBytes.equals(Buffer.from(key)) && entry.value.equals(Buffer.from(value)) && entry.version === lsn);
    assert.equal(await describe(db.scan({ prefix: key, keysOnly: true })), `${Buffer.from(key).toString("latin1")}=`);
    await db.delete(key);
    assert.equal(await db.get(key), undefined);
  }
  await db.put("brief", "", { ttlMs: 3_600_000 });
  assert.equal(Math.round(((await db.get("brief"))!.expiresAt!.getTime() - Date.now()) / 3_600_000), 1);
  assert.equal(await db.increment("n", 2n ** 63n - 2n), 2n ** 63n - 2n);
  await assert.rejects(db.increment("n"), /was executed.*9223372036854775807/);
});

test("bad arguments write nothing", async (t) => {
  const db = connect(t, (await startNode(t)).http);
  const lease = await db.lease({ ttlMs: 60_000 });
  for (const call of [
    ...[lease.id, Promise.resolve(lease), null].map((wrong) => () => db.put("a", "", { lease: wrong as never })),
    () => db.write([{ op: "put", key: "a", value: "", ttl: "1s" } as never]),
    () => db.put("a", "", 1000 as never),
    () => db.lock("a", { ttl: 5000 } as never),
    () => db.scan({ prefix: Buffer.alloc(30_000) }).next(),
    () => db.put("a", "\ud83d"),
    () => db.put("a", [1] as never),
    () => db.put("a", undefined as never),
    () => db.put("a", "", { ttlMs: 0 }),
    () => db.put("a", "", { ttl: 5 } as never),
    () => db.put("a", "", { condition: { key: "a", exists: true } } as never),
    () => db.put("a", "", { ack: "safe" as never }),
    () => db.increment("a", 0.5),
    async () => db.scan("a" as never).next(),
    async () => db.watch({ from: 1 } as never).next(),
    () => db.transaction((tx) => tx.put("a", "", { conditions: [] } as never)),
  ]) {
    await assert.rejects(call, (error: Error) => !/Indeterminate|HTTP port/.test(String(error)));
  }
  assert.equal(await describe(db.scan()), "");
});

test("a batch needs all its conditions", async (t) => {
  const db = connect(t, (await startNode(t)).http);
  const first = await db.put("old/1", "", { conditions: [{ key: "old/1", exists: false }], ack: "replicated" });
  assert.equal(first.level, "replicated");
  const batch: Operation[] = [
    { op: "increment", key: "n", by: 2 },
    { op: "delete_prefix", key: "old/" },
    { op: "put", key: "new", value: "1" },
  ];
  const write = (version: number) => db.write(batch, { conditions: [{ key: "old/1", value: "" }, { key: "old/1", version }] });
  await assert.rejects(write(first.lsn + 1), { name: "ConditionFailed", condition: 1, version: first.lsn });
  assert.deepEqual((await write(first.lsn)).incremented, [2n]);
  assert.equal(await describe(db.scan()), "n=2 new=1");
});

test("a scan shows one moment", async (t) => {
  const db = connect(t, (await startNode(t)).http);
  const keys = Array.from({ length: 2500 }, (_, n) => `k/${1000 + n}`);
  const { lsn } = await db.write(keys.map((key) => ({ op: "put", key, value: "" })));
  const found = [];
  for await (const { key } of db.scan({ prefix: "k/" })) {
    if (found.push(key) === 1) await db.write([{ op: "delete_prefix", key: "k/" }]);
  }
  assert.deepEqual(found, keys);
  assert.equal(await describe(db.scan({ end: "k/2001", reverse: true, limit: 2, atLsn: lsn })), "k/2000= k/1999=");
});

test("a transaction reads its own writes", async (t) => {
  const db = connect(t, (await startNode(t)).http);
  const seed = process.env.MAINSTAY_SEED ?? randomInt(2 ** 40);
  t.diagnostic(`MAINSTAY_SEED=${seed}`);
  let draws = 0;
  const below = (limit: number) => hash("sha1", `${seed}/${draws++}`, "buffer")[0]! % limit;
  const key = () => "ab"[below(2)]! + "\x00x\xff"[below(3)]!;
  const model = new Map<string, string>();
  const expected = (prefix = "", start = "", end = "", reverse = false) => {
    const keys = [...model.keys()].filter((key) => key.startsWith(prefix) && key >= start && (!end || key < end)).sort();
    return (reverse ? keys.reverse() : keys).map((key) => `${key}=${model.get(key)}`);
  };
  const step = async (tx: Transaction, reverse: boolean) => {
    const written = key();
    if (below(3) === 0) {
      tx.delete(bytes(written));
      model.delete(written);
    } else {
      model.set(written, String(draws));
      tx.put(bytes(written), String(draws));
    }
    const prefix = key().slice(0, below(2));
    const start = below(2) ? key() : "";
    const end = below(2) ? key() : "";
    const limit = 1 + below(6);
    const found = await describe(tx.scan({ prefix, start: bytes(start), end: bytes(end), limit, reverse }));
    assert.equal(found, expected(prefix, start, end, reverse).slice(0, limit).join(" "));
    const read = key();
    assert.equal((await tx.get(bytes(read)))?.value.toString(), model.get(read));
  };
  for (let round = 0; round < 60; round++) {
    await db.transaction(async (tx) => {
      for (const reverse of [false, true, false]) await step(tx, reverse);
    });
    assert.equal(await describe(db.scan()), expected().join(" "));
  }
});

test("a transaction runs again only after a conflict", async (t) => {
  const db = connect(t, (await startNode(t)).http);
  await db.put("job/2", "");
  for (const [other, expected] of Object.entries({ missing: 2, "job/1": 2, "job/3": 1, unread: 1 })) {
    let runs = 0;
    await db.transaction(async (tx) => {
      await Promise.all([tx.get("result"), tx.get("missing")]);
      if (++runs === 1) {
        await db.put(other, "");
        assert.equal(await describe(tx.scan({ prefix: "job/", limit: 1 })), "job/2=");
      }
      tx.put("result", other);
    });
    assert.equal(runs, expected, other);
    await db.delete(other);
  }
  const failing = (tx: Transaction) => {
    tx.delete("job/2");
    throw new Error("stop");
  };
  await assert.rejects(db.transaction(failing), /stop/);
  const deleting = async (tx: Transaction) => tx.delete((await tx.get("job/2"))!.key);
  await assert.rejects(db.transaction(deleting, { conditions: [{ key: "result", exists: false }] }), { condition: 0 });
  const finished = await db.transaction((tx) => tx);
  assert.throws(() => finished.delete("job/2"), /already returned/);
  assert(await db.get("job/2"));
});

test("a watch returns each kind of change", async (t) => {
  const db = connect(t, (await startNode(t)).http);
  const changes = db.watch({ prefix: "w/", after: await db.lsn() });
  const next = async (from = changes) => (await from.next()).value as Change;
  const value = "ü\u2028".repeat(100_000);
  const { lsn } = await db.write([{ op: "put", key: "w/a", value }, { op: "put", key: "other", value }, { op: "delete", key: "w/b" }]);
  await db.write([{ op: "delete_prefix", key: "w" }]);
  await db.put("w/c", "", { ttlMs: 1 });
  assert.deepEqual((await next()).operations, [
    { op: "put", key: "w/a", keyBytes: bytes("w/a"), value: Buffer.from(value), version: lsn },
    { op: "delete", key: "w/b", keyBytes: bytes("w/b") },
  ]);
  assert.deepEqual((await next()).operations, [{ op: "delete_range", start: bytes("w/"), end: bytes("w0") }]);
  const put = await next();
  const expired = await next();
  assert.deepEqual([put.isExpiry, expired.isExpiry], [false, true]);

  const abort = new AbortController();
  const resumed = db.watch({ key: "w/c", after: put.id, signal: abort.signal });
  assert.deepEqual(await next(resumed), expired);
  abort.abort();
  await assert.rejects(next(resumed), { code: "CANCELED" });
  db.close();
  await assert.rejects(next(), { code: "CLOSED" });
});
