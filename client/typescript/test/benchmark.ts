/** Compares the client with bare requests of `node:http`, which neither retry nor make a write idempotent. */

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import http from "node:http";
import { test } from "node:test";
import { connect, startNode } from "./nodes.ts";

test("the median time of a call", async (t) => {
  const node = await startNode(t);
  const db = connect(t, node.http);
  const bare = async (method: string, body?: Buffer) => {
    const response = await new Promise<http.IncomingMessage>((resolve) => {
      http.request(`http://${node.http}/v1/kv/a`, { method }, resolve).end(body);
    });
    assert(response.statusCode! < 300);
    return Buffer.concat(await Array.fromAsync<Buffer>(response));
  };
  for (const [size, rounds] of [[100, 5000], [1 << 20, 100]] as const) {
    const value = randomBytes(size);
    const calls = Object.entries({
      "put/bare": () => bare("PUT", value),
      "put/client": () => db.put("a", value),
      "get/bare": () => bare("GET"),
      "get/client": () => db.get("a"),
    }).map(([name, call]) => ({ name, call, times: Array<number>() }));
    for (let round = 0; round < rounds; round++) {
      for (const { call, times } of calls) {
        const began = performance.now();
        await call();
        times.push(performance.now() - began);
      }
    }
    for (const { name, times } of calls) t.diagnostic(`${size}/${name}: ${times.sort((a, b) => a - b)[rounds / 2]!.toFixed(3)} ms`);
  }
});
