/** The settings of a client, from its options and from the environment. */

import { X509Certificate } from "node:crypto";
import { readFileSync } from "node:fs";
import path from "node:path";
import { createSecureContext, type SecureContext } from "node:tls";

/** The cluster remembers a write for an hour, so a much later retry could execute it twice. */
const TIMEOUT_MS_MAX = 30 * 60_000;

export interface ClientOptions {
  /** The HTTP ports of the nodes, as HOST:PORT. Default: `MAINSTAY_HTTP_ENDPOINTS`. */
  endpoints?: string | readonly string[];
  /** The time for each call, including its retries. Default: 30 s. */
  timeoutMs?: number;
  /** Default: `MAINSTAY_TLS_CA`, `MAINSTAY_TLS_CERT` and `MAINSTAY_TLS_KEY`. */
  tls?: TlsFiles;
  /** Default: `MAINSTAY_TOKEN`. */
  token?: string;
  /** Default: `MAINSTAY_TOKEN_WITHOUT_TLS`. */
  tokenWithoutTls?: boolean;
}

/** Paths of PEM files. A token needs only `ca`. With `cert`, the others default to ca.crt and NAME.key beside it. */
export interface TlsFiles {
  ca?: string | undefined;
  cert?: string | undefined;
  key?: string | undefined;
}

export interface Settings {
  nodes: URL[];
  timeoutMs: number;
  tls: TlsFiles | undefined;
  token: string;
}

export function readSettings(options: ClientOptions): Settings {
  const { env } = process;
  const files = { ca: env.MAINSTAY_TLS_CA, cert: env.MAINSTAY_TLS_CERT, key: env.MAINSTAY_TLS_KEY };
  const tls = options.tls ?? (files.ca || files.cert ? files : undefined);
  const token = (options.token ?? env.MAINSTAY_TOKEN ?? "").trim();
  if (!/^[ -~]*$/.test(token)) throw new TypeError("the token contains characters that no token has");
  const mayBePlain = options.tokenWithoutTls ?? !/^(|0|f|false|n|no|off)$/i.test(env.MAINSTAY_TOKEN_WITHOUT_TLS ?? "");
  if (token && !tls && !mayBePlain) {
    throw new TypeError("a token needs TLS, because others could read it; pass tls, or tokenWithoutTls on a network that you trust");
  }
  // If the environment names a cluster for other clients, a local node would be the wrong one.
  const local = env.MAINSTAY_ENDPOINTS ? "" : "127.0.0.1:7402";
  const endpoints = String(options.endpoints ?? (env.MAINSTAY_HTTP_ENDPOINTS || local)).match(/[^\s,]+/g);
  if (!endpoints) throw new TypeError("no endpoint given; list the HTTP ports in endpoints or MAINSTAY_HTTP_ENDPOINTS");
  const urls = endpoints.map((endpoint) => toUrl(endpoint, tls !== undefined));
  // One address may be a load balancer, where another connection leads to another node.
  const nodes = Array.from({ length: Math.max(1, 4 / urls.length) }, () => urls).flat();
  const timeoutMs = Math.min(options.timeoutMs ?? 30_000, TIMEOUT_MS_MAX);
  if (!(timeoutMs > 0)) throw new RangeError("timeoutMs must be greater than zero");
  return { nodes, timeoutMs, tls, token };
}

function toUrl(endpoint: string, hasTls: boolean): URL {
  if (endpoint.startsWith("https://") && !hasTls) {
    throw new TypeError(`the endpoint "${endpoint}" needs TLS; pass tls, or set MAINSTAY_TLS_CA`);
  }
  const address = /^(?:https?:\/\/)?([^/@?#]+:\d+)\/?$/.exec(endpoint)?.[1];
  const url = address && URL.parse(`${hasTls ? "https" : "http"}://${address}`);
  if (!url) throw new TypeError(`the endpoint "${endpoint}" is not HOST:PORT`);
  return url;
}

export function loadTls({ ca, cert, key }: TlsFiles): SecureContext {
  // All that counts in PEM is ASCII. Without the other bytes, a byte order mark and UTF-16 do no harm.
  const read = (file: string) => readFileSync(file, "latin1").replace(/[^\n -~]/g, "");
  try {
    const { dir, name } = path.parse(cert ?? "");
    const authority = read(ca || path.join(dir, "ca.crt"));
    // A secure context ignores a CA that is no certificate.
    new X509Certificate(authority);
    const identity = cert ? { cert: read(cert), key: read(key || path.join(dir, `${name}.key`)) } : {};
    return createSecureContext({ ca: authority, ...identity });
  } catch (cause) {
    throw new TypeError(`cannot use ${[ca, cert, key].filter(Boolean).join(", ")} for TLS: ${String(cause)}`, { cause });
  }
}
