/** Waits that end when an `AbortSignal` is aborted. */

import { setTimeout } from "node:timers/promises";

/** A signal compares each new listener with all others, which takes too long for thousands of calls. */
const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/** Calls a function when a signal is aborted, or at once if it was, until the result is disposed. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): Disposable | undefined {
  if (signal?.aborted) listener();
  if (!signal || signal.aborted) return undefined;
  const all = listeners.get(signal) ?? new Set();
  const callAll = () => all.forEach((one) => one());
  if (!listeners.has(signal)) signal.addEventListener("abort", callAll);
  listeners.set(signal, all.add(listener));
  return { [Symbol.dispose]: () => all.delete(listener) };
}

/** Waits for some time, or until the signal is aborted. */
export async function sleep(milliseconds: number, signal: AbortSignal | undefined, ref = true): Promise<void> {
  await setTimeout(Math.max(milliseconds, 0), undefined, { signal, ref }).catch(() => {});
}
