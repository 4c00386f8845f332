/** The nodes of a client, and the single attempts to send a request to one of them. */

import http from "node:http";
import https from "node:https";
import type { SecureContext } from "node:tls";
import { NotExecuted, parseFailure } from "./errors.ts";
import { loadTls, type Settings } from "./settings.ts";

/** The name in the certificate of every node. Clients verify it instead of the address, which can change. */
const NODE_NAME = "node.mainstay.internal";
/** More than the largest response or event of a node. */
export const BODY_BYTES_MAX: number = 128 << 20;
/** The errors that show wrong TLS settings, or an answer in another protocol. */
const WRONG_NODE = /CERT|SSL|VERIFY|EPROTO|HPE_/;

export interface Request {
  method: string;
  path: string;
  headers?: Record<string, string>;
  body?: string;
  isWrite?: boolean;
  /** The response has no end, so the attempt ends with its headers. */
  isStream?: boolean;
  /** The request never waits for its turn, because a busy program must not lose its locks. */
  isUrgent?: boolean;
  /** If set, the request is only for this timeline. */
  timeline?: string | undefined;
  signal?: AbortSignal | undefined;
}

export interface Answer {
  node: number;
  /** The header `mainstay-cluster` of the request. */
  timeline: string | undefined;
  response: http.IncomingMessage;
  body: string;
}

export interface Failure {
  error: NotExecuted;
  mayBeExecuted: boolean;
  canRetry: boolean;
  /** Another attempt at this address cannot help. */
  isWrongNode?: boolean;
  /** The node has confirmed that no earlier attempt is ever executed. */
  excludesEarlier?: boolean;
}

export class Cluster {
  readonly settings: Settings;
  /** Aborted when the client is closed. */
  readonly life: AbortController = new AbortController();
  /** The index of the node that gets the first attempt of a call. */
  current = 0;
  /** When the client last left a node that forwards. */
  searchedAt: number = -Infinity;
  /** The header `mainstay-cluster`, after the first response. */
  timeline: string | undefined;
  /** The number of writes with an unknown outcome, and how many of those a read has waited for. */
  unknown = 0;
  settled = 0;
  /** The number of calls in progress, and the calls that wait for their turn. */
  running = 0;
  readonly waiting: Set<() => void> = new Set();
  readonly agent: http.Agent;
  #tls: { context: SecureContext; loadedAt: number } | undefined;

  constructor(settings: Settings) {
    this.settings = settings;
    this.agent = new (settings.tls ? https : http).Agent({ keepAlive: true, timeout: 60_000 });
    this.#secureContext();
  }

  /** Sends a request to one node. `unanswered` is at least the number of earlier attempts with an unknown outcome. */
  async attempt(node: number, request: Request, unanswered: number, onProgress: () => void): Promise<Answer | Failure> {
    const url = this.settings.nodes[node]!;
    const timeline = request.timeline ?? this.timeline;
    const headers = { ...request.headers };
    if (this.settings.token) headers.authorization = `Bearer ${this.settings.token}`;
    if (timeline) headers["mainstay-cluster"] = timeline;
    if (unanswered) headers["mainstay-unanswered"] = String(unanswered);
    let isConnected = false;
    try {
      const { method, path, signal } = request;
      const tls = { servername: NODE_NAME, secureContext: this.#secureContext() };
      const response = await new Promise<http.IncomingMessage>((resolve, reject) => {
        const sent = http.request(url, { method, path, headers, signal, agent: this.agent, ...tls }, resolve);
        sent.on("socket", (socket) => {
          isConnected = sent.reusedSocket;
          if (!isConnected) socket.once(tls.secureContext ? "secureConnect" : "connect", () => (isConnected = true));
        });
        sent.on("error", reject).end(request.body);
      });
      const body = request.isStream && response.statusCode === 200 ? "" : await receive(response, onProgress);
      return this.#judge({ node, timeline, response, body }, request, unanswered);
    } catch (cause) {
      const { code, message } = cause as NodeJS.ErrnoException;
      return unreachable(url, message || String(code), isConnected, WRONG_NODE.test(code ?? ""));
    }
  }

  #judge(answer: Answer, request: Request, unanswered: number): Answer | Failure {
    const { statusCode: status = 0, headers } = answer.response;
    const offered = headers["mainstay-cluster"]?.toString();
    if (status < 300 && offered) {
      this.timeline ??= offered;
      return answer;
    }
    const error = parseFailure(answer.body);
    if (status === 414) {
      return { error: new NotExecuted("LIMIT", "the keys are too long for a URL"), mayBeExecuted: false, canRetry: false };
    }
    if (!error) {
      // A proxy has answered, or another program.
      const text = status < 300 ? "this is a witness, or has no data" : `status ${status}: ${answer.body.trim().slice(0, 200)}`;
      return unreachable(this.settings.nodes[answer.node]!, text, true, status >= 300 && status < 500 && status !== 429);
    }
    if (error.code === "WRONG_CLUSTER") {
      if (isRestoreOf(this.timeline, offered)) this.timeline = offered;
      const isWrongNode = this.timeline === answer.timeline;
      return { error, mayBeExecuted: false, canRetry: isWrongNode || !request.timeline, isWrongNode };
    }
    const excludesEarlier = headers["mainstay-unanswered"] === String(unanswered);
    // A proxy's error can look like that of a node, but it proves nothing.
    const mayBeExecuted = status === 504 || !offered;
    return { error, mayBeExecuted, canRetry: mayBeExecuted || status === 429 || status === 503, excludesEarlier };
  }

  /** Reads the files again from time to time, so that they can be renewed. */
  #secureContext(): SecureContext | undefined {
    if (this.settings.tls && performance.now() - (this.#tls?.loadedAt ?? -Infinity) > 5000) {
      this.#tls = { context: loadTls(this.settings.tls), loadedAt: performance.now() };
    }
    return this.#tls?.context;
  }
}

async function receive(response: http.IncomingMessage, onProgress: () => void): Promise<string> {
  let body = "";
  for await (const part of response.setEncoding("utf8") as AsyncIterable<string>) {
    onProgress();
    body += part;
    if (body.length > BODY_BYTES_MAX) throw new Error("the response is too long");
  }
  return body;
}

function unreachable(url: URL, why: string, mayBeExecuted: boolean, isWrongNode: boolean): Failure {
  const advice = isWrongNode ? "; check that this is the HTTP port of a node, and that the TLS settings fit" : "";
  return { error: new NotExecuted("CONNECTION", `${url.origin}: ${why}${advice}`), mayBeExecuted, canRetry: true, isWrongNode };
}

/** Compares two headers of the form CLUSTER/TIMELINE/START. A client follows restores, but no other cluster. */
function isRestoreOf(known = "", offered = ""): boolean {
  const [cluster, timeline, start] = known.split("/");
  const [newCluster, newTimeline, newStart] = offered.split("/");
  return newCluster === cluster && newTimeline !== timeline && Number(newStart) > Number(start);
}
