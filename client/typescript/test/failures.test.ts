import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { parseFailure } from "../src/errors.ts";
import type { Exchange, Rule } from "./nodes.ts";
import { command, connect, describe, loseResponse, pass, scratch, startNode, startProxy, staySilent } from "./nodes.ts";

const always = (rule: Rule) => Array<Rule>(1000).fill(rule);

test("a write is executed once", async (t) => {
  const proxy = await startProxy(t, await startNode(t));
  const db = connect(t, proxy.endpoint);
  const badGateway = (body: string): Rule => async (exchange) => {
    await loseResponse(exchange);
    exchange.response.writeHead(502).end(body);
  };
  const likeANode = badGateway('{"code": "BAD_GATEWAY", "error": "no upstream"}');
  for (const [n, fault] of [loseResponse, staySilent, badGateway("no upstream"), likeANode].entries()) {
    proxy.rules["/v1/batch"] = [fault, fault];
    assert.equal(await db.increment("n"), n + 1);
  }
});

test("an error has the reason of the node", () => {
  const suspended = parseFailure('{"code": "UNAUTHENTICATED", "reason": "user_suspended", "error": "the user is suspended"}');
  assert.deepEqual([suspended?.code, suspended?.reason], ["UNAUTHENTICATED", "user_suspended"]);
  const unknown = parseFailure('{"code": "UNAUTHENTICATED", "error": "the token does not exist"}');
  assert.deepEqual([unknown?.code, unknown?.reason], ["UNAUTHENTICATED", undefined]);
});

test("a delayed attempt is not executed after a refusal", async (t) => {
  const proxy = await startProxy(t, await startNode(t));
  const db = connect(t, proxy.endpoint);
  await db.put("a", "");
  const delayed = Promise.withResolvers<Exchange>();
  proxy.rules["/v1/batch"] = [delayed.resolve];
  await assert.rejects(db.put("a", "late", { conditions: [{ key: "a", exists: false }] }), { name: "ConditionFailed" });
  await db.delete("a");
  assert.equal((await (await delayed.promise).forward()).resume().statusCode, 422);
});

test("a refusal without confirmation leaves the outcome unknown", async (t) => {
  const proxy = await startProxy(t, await startNode(t));
  const db = connect(t, proxy.endpoint);
  const asOldNode: Rule = (exchange) => {
    delete exchange.request.headers["mainstay-unanswered"];
    return pass(exchange);
  };
  proxy.rules["/v1/batch"] = [loseResponse, ...always(asOldNode)];
  await assert.rejects(db.put("a", "", { conditions: [{ key: "a", exists: true }] }), { name: "Indeterminate" });
  const read = Promise.withResolvers<Exchange>();
  proxy.rules["/v1/get"] = [read.resolve];
  await db.get("a");
  assert.match((await read.promise).request.url!, /settled/);
});

test("a transaction never runs again after a commit with an unknown outcome", async (t) => {
  const proxy = await startProxy(t, await startNode(t));
  const db = connect(t, proxy.endpoint);
  const refuse = (status: number, code: string): Rule => ({ request, response }) =>
    response.writeHead(status, { "mainstay-cluster": request.headers["mainstay-cluster"] }).end(JSON.stringify({ code }));
  const committed = Promise.withResolvers();
  let abandonedRead: Promise<unknown> | undefined;
  // A read that the function has not awaited fails while the commit is on its way.
  proxy.rules["/v1/get"] = always((exchange) => committed.promise.then(() => refuse(410, "HISTORY_GONE")(exchange)));
  const loseCommit: Rule = async (exchange) => {
    committed.resolve(await loseResponse(exchange));
    await abandonedRead;
  };
  proxy.rules["/v1/batch"] = [loseCommit, ...always(refuse(403, "PERMISSION_DENIED"))];
  let runs = 0;
  const transaction = db.transaction((tx) => {
    assert.equal(++runs, 1);
    abandonedRead = tx.get("a").catch(() => {});
    tx.put("b", "");
  });
  await assert.rejects(transaction, { name: "Indeterminate" });
});

test("a slow cluster still decides", async (t) => {
  const proxy = await startProxy(t, await startNode(t));
  const db = connect(t, proxy.endpoint);
  proxy.rules["/v1/batch"] = always(async ({ forward, deliver }) => deliver(await setTimeout(1500, await forward())));
  await assert.rejects(db.put("a", "", { conditions: [{ key: "a", exists: true }] }), { name: "ConditionFailed" });
  assert.equal(await db.increment("n"), 1);
});

test("a burst waits in the client", async (t) => {
  const proxy = await startProxy(t, await startNode(t));
  const db = connect(t, proxy.endpoint);
  await db.lsn();
  const keys = new Set();
  let finished = 0;
  let most = 0;
  proxy.rules["/v1/batch"] = always((exchange) => {
    most = Math.max(most, keys.add(exchange.request.headers["idempotency-key"]).size - finished);
    return pass(exchange);
  });
  const calls = Array.from({ length: 600 }, () => db.increment("n").then(() => finished++));
  const abort = new AbortController();
  const waiting = db.increment("n", 1, { signal: abort.signal });
  abort.abort();
  await assert.rejects(waiting, { name: "NotExecuted", code: "CANCELED" });
  await Promise.all(calls);
  assert.equal(await db.increment("n", 0), 600);
  assert(most <= 128, `${most} calls at once`);
});

test("an ended call says whether it was sent", async (t) => {
  const node = await startNode(t);
  const proxy = await startProxy(t, node);
  const db = connect(t, proxy.endpoint);
  const abort = new AbortController();
  proxy.rules["/v1/batch"] = always(() => abort.abort("enough"));
  await assert.rejects(db.put("a", "", { signal: abort.signal }), { name: "Indeterminate", code: "CANCELED", cause: "enough" });
  await assert.rejects(db.put("a", "", { signal: abort.signal }), { name: "NotExecuted", code: "CANCELED" });

  const direct = connect(t, node.http);
  await direct.lsn();
  await node.kill();
  // A read uses up the connections that are left.
  await assert.rejects(direct.lsn({ signal: AbortSignal.timeout(1000) }), { name: "NotExecuted" });
  await assert.rejects(direct.put("a", "", { signal: AbortSignal.timeout(500) }), { name: "NotExecuted" });
  await assert.rejects(connect(t, node.http, { timeoutMs: 500 }).put("a", ""), { name: "NotExecuted", code: "TIMEOUT" });
});

test("a client follows a restore, but no other cluster", async (t) => {
  const directory = scratch();
  const repository = `file://${directory}/bucket`;
  const old = await startNode(t, "--repository", repository);
  const proxy = await startProxy(t, old);
  const db = connect(t, proxy.endpoint);
  await db.put("a", "kept", { ack: "archived" });
  command(directory, `backup create --endpoints ${old.grpc} --timeout 2m`);
  command(directory, `restore --repository ${repository} --data restored --to-latest --take-over`);
  const undone = await db.put("a", "undone");
  let runs = 0;
  await db.transaction(async (tx) => {
    tx.put("copy", (await tx.get("a"))!.value);
    if (++runs > 1) return;
    // The old node stays, so that no attempt is lost.
    proxy.target = await startNode(t, "--data", `${directory}/restored`);
  });
  assert.equal(await describe(db.scan()), "a=kept copy=kept");
  await assert.rejects(db.watch({ after: undone.lsn }).next(), { code: "LOG_GONE" });

  proxy.target = await startNode(t);
  await assert.rejects(db.put("a", ""), { name: "NotExecuted", code: "WRONG_CLUSTER" });
});

test("a watch continues after a broken or silent stream", async (t) => {
  const proxy = await startProxy(t, await startNode(t));
  const db = connect(t, proxy.endpoint);
  const after = await db.lsn();
  for (let n = 0; n < 8; n++) await db.increment("n");
  // The stream ends before the empty line of the second change.
  const cut: Rule = async ({ forward, response }) => {
    const answer = await forward();
    let text = "";
    for await (const line of createInterface(answer)) {
      text += `${line}\n`;
      if (text.split("operations").length > 2) break;
    }
    answer.on("error", () => {}).destroy();
    await new Promise((resolve) => response.writeHead(200, answer.headers).write(text, resolve));
  };
  const cutSilently: Rule = async (exchange) => {
    await cut(exchange);
    await staySilent(exchange);
  };
  proxy.rules["/v1/watch"] = [cut, cutSilently, staySilent, cut];
  let found = "";
  for await (const { operations } of db.watch({ key: "n", after })) {
    found += operations.map((operation) => operation.op === "put" && operation.value).join();
    if (found.length === 8) break;
  }
  assert.equal(found, "12345678");
});

test("a lock has one holder", async (t) => {
  const node = await startNode(t);
  const first = connect(t, node.http);
  const second = connect(t, node.http);
  let holders = 0;
  const tokens: number[] = [];
  const hold = async (_: unknown, n: number) => {
    await using lock = await (n % 2 ? first : second).lock("lock", { ttlMs: 60_000 });
    assert.equal(++holders, 1);
    tokens.push(lock.token);
    await first.increment("n", 1, { conditions: [lock.condition] });
    holders--;
  };
  await Promise.all(Array.from({ length: 12 }, hold));
  assert.deepEqual(tokens, tokens.toSorted((a, b) => a - b));

  const held = await first.lock("lock", { ttlMs: 60_000 });
  const wait = (signal?: AbortSignal) => second.lock("lock", { ttlMs: 60_000, signal });
  const giveUp = (ms: number) => assert.rejects(wait(AbortSignal.timeout(ms)), { name: "NotExecuted", code: "CANCELED" });
  const impatient = [giveUp(200), giveUp(100)];
  const patient = wait();
  await Promise.all(impatient);
  await held.unlock();
  assert((await patient).token > held.token);
});

test("a holder learns of its loss before the next one starts", async (t) => {
  const node = await startNode(t);
  const proxy = await startProxy(t, node);
  const db = connect(t, node.http);
  const lock = await connect(t, proxy.endpoint).lock("lock", { ttlMs: 10_000 });
  const renewed = Promise.withResolvers();
  proxy.rules[`/v1/leases/${lock.lease.id}`] = [async (exchange) => renewed.resolve(await pass(exchange)), ...always(staySilent)];
  await renewed.promise;
  const next = await db.lock("lock", { ttlMs: 60_000 });
  assert(lock.lease.signal.aborted && !lock.lease.isAlive && next.token > lock.token);
  await assert.rejects(db.put("a", "", { conditions: [lock.condition] }), { name: "ConditionFailed" });
});
