/**
 * The attempts of one request. They stay open until one decides the outcome, so a slow request is never interrupted.
 * Each node has at most one open attempt.
 */

import type { Answer, Cluster, Failure, Request } from "./cluster.ts";
import { Indeterminate, NotExecuted } from "./errors.ts";
import { onAbort } from "./signals.ts";

/** The time without a response after which the next node gets an attempt. A frozen node gives no error. */
const SILENCE_MS = 500;
/** That time grows by a millisecond for this many bytes of the request. */
const UPLOAD_BYTES_PER_MS = 4000;
/** Further calls wait for their turn. A burst would otherwise slow down the nodes until they seem silent. */
const CALLS_MAX = 128;
export const PAUSE_MS_MAX = 200;
/** The time between two steps of the search for the primary. */
const SEARCH_MS = 3000;

/** Returns the answer of the attempt that has succeeded. */
export async function send(cluster: Cluster, request: Request): Promise<Answer> {
  // Otherwise, the attempts of the first write could go to different clusters.
  if (!cluster.timeline) await new Call(cluster, { method: "GET", path: "/livez", signal: request.signal }).run();
  return new Call(cluster, request).run();
}

/** Returns the error of a call that was aborted, or has no time left. */
export function interrupted(cluster: Cluster, signal: AbortSignal | undefined, details = ""): NotExecuted {
  if (cluster.life.signal.aborted) return new NotExecuted("CLOSED", "the client is closed");
  if (signal?.aborted) return new NotExecuted("CANCELED", `the call was aborted${details}`, { cause: signal.reason });
  return new NotExecuted("TIMEOUT", `the call has timed out${details}`);
}

class Call {
  readonly #cluster: Cluster;
  readonly #request: Request;
  readonly #result = Promise.withResolvers<Answer>();
  #first = 0;
  /** The open attempts, by their nodes. */
  readonly #open = new Map<number, AbortController>();
  readonly #wrongNodes = new Set<number>();
  /** The numbers of the attempts that may be executed. */
  #doubts: number[] = [];
  #attempts = 0;
  #next = 0;
  #patienceMs: number;
  #timer: NodeJS.Timeout | undefined;
  #isOver = false;
  #details = "";

  constructor(cluster: Cluster, request: Request) {
    this.#cluster = cluster;
    this.#request = request;
    this.#patienceMs = SILENCE_MS + (request.body?.length ?? 0) / UPLOAD_BYTES_PER_MS;
  }

  async run(): Promise<Answer> {
    const { signal } = this.#request;
    const stop = () => this.#stop();
    const deadline = setTimeout(stop, this.#cluster.settings.timeoutMs);
    using _closing = onAbort(this.#cluster.life.signal, stop);
    using _aborting = onAbort(signal, stop);
    const cluster = this.#cluster;
    const begin = () => {
      cluster.waiting.delete(begin);
      cluster.running++;
      this.#first = this.#next = cluster.current;
      this.#start();
    };
    if (cluster.running < CALLS_MAX || this.#request.isUrgent) begin();
    else cluster.waiting.add(begin);
    try {
      return await this.#result.promise;
    } finally {
      clearTimeout(deadline);
      if (!cluster.waiting.delete(begin) && --cluster.running < CALLS_MAX) cluster.waiting.values().next().value?.();
    }
  }

  /** Begins an attempt at the next node that has no open one. */
  #start(): void {
    const count = this.#cluster.settings.nodes.length;
    if (this.#isOver || this.#open.size === count) return;
    while (this.#open.has(this.#next)) this.#next = (this.#next + 1) % count;
    const node = this.#next;
    const number = this.#attempts++;
    const abort = new AbortController();
    // The number of an attempt never decreases, so the refusal of a later attempt excludes all earlier ones.
    const unanswered = this.#doubts.length > 0 ? number : 0;
    if (this.#request.isWrite) this.#doubts.push(number);
    this.#open.set(node, abort);
    this.#next = (node + 1) % count;
    const wait = () => this.#startIn(this.#patienceMs);
    wait();
    void this.#cluster.attempt(node, { ...this.#request, signal: abort.signal }, unanswered, wait).then((outcome) => {
      this.#open.delete(node);
      if ("error" in outcome) this.#fail(node, number, outcome);
      else this.#succeed(outcome);
    });
  }

  #startIn(milliseconds: number): void {
    clearTimeout(this.#timer);
    if (!this.#isOver) this.#timer = setTimeout(() => this.#start(), milliseconds);
  }

  #succeed(answer: Answer): void {
    const cluster = this.#cluster;
    // Now and then, leave a node that forwards, to end up at the primary.
    const isLeaving = "mainstay-forwarded" in answer.response.headers && performance.now() - cluster.searchedAt > SEARCH_MS;
    if (isLeaving) cluster.searchedAt = performance.now();
    if (cluster.current === this.#first) cluster.current = (answer.node + Number(isLeaving)) % cluster.settings.nodes.length;
    this.#result.resolve(answer);
    this.#endAttempts();
  }

  #fail(node: number, number: number, failure: Failure): void {
    const wasExcluded = this.#request.isWrite && !this.#doubts.includes(number);
    const isResolved = (other: number) => (other === number ? !failure.mayBeExecuted : other < number && failure.excludesEarlier);
    this.#doubts = this.#doubts.filter((other) => !isResolved(other));
    if (this.#isOver) return this.#stop();
    // Wrong settings explain more than a node that is down.
    if (failure.isWrongNode || this.#wrongNodes.size === 0) this.#details = `: ${failure.error.message}`;
    if (failure.isWrongNode) this.#wrongNodes.add(node);
    if (failure.canRetry && this.#wrongNodes.size < this.#cluster.settings.nodes.length) {
      this.#startIn(Math.random() * Math.min(10 * this.#attempts, PAUSE_MS_MAX));
    } else if (!failure.canRetry && (wasExcluded || this.#doubts.some((other) => other > number))) {
      // A later attempt decides. It needs more time, or each answer of a slow cluster would be outdated by a new attempt.
      this.#patienceMs *= 2;
      this.#startIn(this.#patienceMs);
    } else {
      this.#reject(failure.error);
    }
  }

  /** Ends the call as soon as its attempts have ended. Only their ends show whether they were sent. */
  #stop(): void {
    this.#endAttempts();
    if (this.#open.size === 0) this.#reject(interrupted(this.#cluster, this.#request.signal, this.#details));
  }

  #reject(error: NotExecuted): void {
    const { code, reason, message, cause } = error;
    const unknown = () => new Indeterminate(code, `the write may have been executed: ${message}`, { cause, reason });
    this.#result.reject(this.#doubts.length > 0 ? unknown() : error);
    this.#endAttempts();
  }

  #endAttempts(): void {
    this.#isOver = true;
    clearTimeout(this.#timer);
    this.#open.forEach((abort) => abort.abort());
  }
}
