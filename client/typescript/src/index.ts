/// <reference types="node" preserve="true" />
/** The TypeScript client of Mainstay. It retries through a failover, and executes each write at most once. */

export { Client } from "./client.ts";
export { ConditionFailed, Indeterminate, MainstayError, NotExecuted } from "./errors.ts";
export type { Lease } from "./lease.ts";
export type { Lock } from "./lock.ts";
export type { Entry, Range } from "./read.ts";
export type { ClientOptions, TlsFiles } from "./settings.ts";
export type { Transaction } from "./transaction.ts";
export type { Change, ChangeOperation, Selection } from "./watch.ts";
export type { Bytes, CallOptions } from "./wire.ts";
export type { Ack, Condition, Lifetime, Operation, WriteOptions, Written } from "./write.ts";
