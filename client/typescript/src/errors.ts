/** A failed call. It is either `NotExecuted` or `Indeterminate`. */
export class MainstayError extends Error {
  /** A node's error code, or TIMEOUT, CANCELED, CLOSED or CONNECTION. */
  readonly code: string;
  /** Tells apart the causes of one code, such as `user_suspended` for UNAUTHENTICATED. Most errors have no reason. */
  readonly reason: string | undefined;

  constructor(code: string, message: string, options?: ErrorOptions & { reason?: string | undefined }) {
    super(message, options);
    this.name = new.target.name;
    this.code = code;
    this.reason = options?.reason;
  }
}

/** The call has changed nothing, and never will. */
export class NotExecuted extends MainstayError {}

/** The write may have been executed, or may still be executed. */
export class Indeterminate extends MainstayError {}

/** The write was not executed, because one of its conditions is not met. */
export class ConditionFailed extends NotExecuted {
  /** The index of the condition. */
  condition = 0;
  /** The version of its key, or 0 if the key does not exist. */
  version = 0;
}

/** Returns the failure that a node has described in JSON, or `undefined` if the text is something else. */
export function parseFailure(text: string): NotExecuted | undefined {
  try {
    const { code, reason, error, condition, version } = JSON.parse(text) as Record<string, string | undefined>;
    if (code === "CONDITION_FAILED") {
      return Object.assign(new ConditionFailed(code, String(error), { reason }), { condition, version });
    }
    return typeof code === "string" ? new NotExecuted(code, String(error), { reason }) : undefined;
  } catch {
    return undefined;
  }
}

/** Returns whether a call was not executed, and has this code. */
export function refusedWith(error: unknown, code: string): boolean {
  return error instanceof NotExecuted && error.code === code;
}
