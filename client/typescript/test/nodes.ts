/** Real nodes for the tests, and a proxy that loses, delays and changes requests. `MAINSTAY_BINARY` names the binary. */

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import path from "node:path";
import { createInterface } from "node:readline";
import { buffer } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import type { TestContext } from "node:test";
import { Client, type ClientOptions, type Entry } from "../src/index.ts";

const BINARY = path.resolve(process.env.MAINSTAY_BINARY ?? `${import.meta.dirname}/../../../target/debug/mainstay`);
/** The time for anything that must succeed, even on a busy machine. */
const PATIENCE_MS = 120_000;

// The tests must never reach the cluster or the repository of the person who runs them.
for (const name in process.env) {
  if (name.startsWith("MAINSTAY_") && name !== "MAINSTAY_SEED") delete process.env[name];
}

const ROOT = mkdtempSync(path.join(tmpdir(), "mainstay-"));
process.on("exit", () => rmSync(ROOT, { recursive: true, force: true }));

export function scratch(): string {
  return mkdtempSync(`${ROOT}/`);
}

export function command(cwd: string, args: string): string {
  const { status, stdout, stderr } = spawnSync(BINARY, args.split(" "), { cwd, encoding: "utf8" });
  // Exit code 3 is a success with a warning.
  assert(status === 0 || status === 3, stderr);
  return stdout;
}

export interface Node {
  http: string;
  grpc: string;
  kill: () => Promise<void>;
}

export async function startNode(t: TestContext, ...flags: string[]): Promise<Node> {
  const env: NodeJS.ProcessEnv = { ...process.env, MAINSTAY__NODE__DATA: path.join(scratch(), "data"), MAINSTAY_LOG: "warn" };
  for (const port of ["CLIENT", "PEER", "HTTP"]) env[`MAINSTAY__LISTEN__${port}`] = "127.0.0.1:0";
  const server = spawn(BINARY, ["server", "--end-with-stdin", ...flags], { env, stdio: ["pipe", "pipe", "inherit"] });
  const ended = once(server, "exit");
  const kill = async () => {
    server.kill("SIGKILL");
    await ended;
  };
  t.after(kill);
  for await (const line of createInterface(server.stdout)) {
    return { http: /http=(\S+)/.exec(line)![1]!, grpc: /client=(\S+)/.exec(line)![1]!, kill };
  }
  throw new Error("the node did not start");
}

export function connect(t: TestContext, endpoints: string | undefined, options: ClientOptions = {}): Client {
  const db = new Client({ endpoints, timeoutMs: PATIENCE_MS, ...options });
  t.after(() => db.close());
  return db;
}

/** Returns the entries as "key=value key=value", with one character for each byte. */
export async function describe(entries: AsyncIterable<Entry>): Promise<string> {
  const all = await Array.fromAsync(entries);
  return all.map(({ keyBytes, value }) => `${keyBytes.toString("latin1")}=${value.toString("latin1")}`).join(" ");
}

/** A request that has reached a proxy. If no response is delivered, its connection breaks. */
export interface Exchange {
  request: http.IncomingMessage;
  response: http.ServerResponse;
  /** Sends the request to the node, even if the client has given up. */
  forward: () => Promise<http.IncomingMessage>;
  deliver: (answer: http.IncomingMessage) => Promise<void>;
}

export type Rule = (exchange: Exchange) => unknown;

export const pass: Rule = async ({ forward, deliver }) => deliver(await forward());
export const loseResponse: Rule = async ({ forward }) => (await forward()).destroy();
export const staySilent: Rule = ({ response }) => response.closed || once(response, "close");

export interface Proxy {
  endpoint: string;
  target: Node;
  /** What happens to the next requests for each path. */
  rules: Record<string, Rule[]>;
}

export async function startProxy(t: TestContext, target: Node): Promise<Proxy> {
  const proxy: Proxy = { endpoint: "", target, rules: {} };
  const serve = async (request: http.IncomingMessage, response: http.ServerResponse) => {
    const body = await buffer(request);
    const forward = () =>
      new Promise<http.IncomingMessage>((resolve, reject) => {
        const options = { method: request.method, headers: request.headers, agent: false };
        http.request(`http://${proxy.target.http}${request.url}`, options, resolve).on("error", reject).end(body);
      });
    const deliver = (answer: http.IncomingMessage) => pipeline(answer, response.writeHead(answer.statusCode!, answer.headers));
    await (proxy.rules[request.url!.split("?")[0]!]?.shift() ?? pass)({ request, response, forward, deliver });
  };
  const server = http.createServer((request, response) => {
    const end = () => response.writableEnded || response.destroy();
    serve(request, response).then(end, end);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  proxy.endpoint = `127.0.0.1:${(server.address() as AddressInfo).port}`;
  return proxy;
}
