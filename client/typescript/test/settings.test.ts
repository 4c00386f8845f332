import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { Client } from "../src/index.ts";
import { command, connect, scratch, startNode } from "./nodes.ts";

test("settings identify the client, or fail at once", async (t) => {
  const own = scratch();
  const foreign = scratch();
  for (const args of ["create-ca", "create-node node1", "create-client alice --admin"]) {
    command(own, `cert ${args}`);
    command(foreign, `cert ${args}`);
  }
  const secure = await startNode(t, "--tls-cert", `${own}/certs/node1.crt`);
  const plain = await startNode(t);
  const admin = `--tls-cert certs/alice.crt --timeout 2m --endpoints ${secure.grpc}`;
  command(own, `user create app --role read-write --prefix app/ ${admin}`);
  const token = command(own, `user token app ${admin}`);

  await connect(t, secure.http, { tls: { cert: `${own}/certs/alice.crt` } }).put("secret", "");
  const ca = `${own}/certs/ca.crt`;
  for (const [endpoint, tls, message] of [
    [secure.http, undefined, /requires TLS/],
    [secure.http, { ca: `${foreign}/certs/ca.crt` }, /certificate/],
    [secure.http, { ca, cert: `${foreign}/certs/alice.crt` }, /TLS settings/],
    [secure.grpc, { ca }, /HTTP port/],
    [plain.http, { ca }, /TLS settings/],
    [plain.grpc, undefined, /HTTP port/],
  ] as const) {
    await assert.rejects(connect(t, endpoint, { tls }).put("a", ""), { name: "NotExecuted", code: "CONNECTION", message });
  }
  assert.throws(() => new Client({ token }), /a token needs TLS/);
  assert.throws(() => new Client({ endpoints: "https://db1:7402" }), /needs TLS; pass/);
  assert.throws(() => new Client({ endpoints: ["db1"] }), /not HOST:PORT/);
  assert.throws(() => new Client({ tls: { ca: import.meta.filename } }), /cannot use .*settings.test.ts for TLS/);
  process.env.MAINSTAY_ENDPOINTS = plain.grpc;
  assert.throws(() => new Client(), /no endpoint given/);

  // As PowerShell saves it.
  writeFileSync(`${own}/saved.crt`, `\ufeff${readFileSync(ca, "utf8").replaceAll("\n", "\r\n")}`, "utf16le");
  process.env.MAINSTAY_TLS_CA = `${own}/saved.crt`;
  process.env.MAINSTAY_TOKEN = token;
  process.env.MAINSTAY_HTTP_ENDPOINTS = ` https://${secure.http}/, `;
  const db = connect(t, undefined);
  await (await db.lock("app/lock", { ttlMs: 60_000 })).unlock();
  await assert.rejects(db.get("secret"), { code: "PERMISSION_DENIED" });
});
