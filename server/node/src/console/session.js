// Signs in and out, and sends requests with the token of the user.
//
// The node decides what a user may do. Nothing that one user has read may stay on the page, or arrive there, for the next one.

const READ_TIMEOUT = 30000;

/**
 * The user as the node sees it.
 * @typedef {object} Viewer
 * @property {string | null} user
 * @property {string} role
 * @property {{ switch_over: boolean, back_up: boolean, read_keys: boolean, read_all_keys: boolean }} may
 */

/** The token of this tab. Each change of the user replaces the object, so that a request can tell that it is outdated. */
let session = { token: sessionStorage.getItem("token"), isLocked: false };

/** The node has answered with an error. */
class Refused extends Error {
  /**
   * @param {string} reason
   * @param {number} status
   */
  constructor(reason, status) {
    super(reason);
    this.status = status;
  }
}

/** The node does not know whether the request was executed. */
class Unknown extends Refused {}

/** The user who sent the request is no longer signed in. */
class SignedOut extends Refused {
  constructor() {
    super("you were signed out", 401);
  }
}

/** @param {unknown} error */
const why = (error) => (error instanceof Refused ? error.message : "this node does not answer");

/**
 * Escapes control characters, so that a text from the object store cannot reverse the text around it.
 * @param {string} _key
 * @param {unknown} value
 */
function visible(_key, value) {
  if (typeof value !== "string") return value;
  return value.replace(/[\p{Cc}\p{Bidi_Control}]/gu, (c) => `\\u{${c.charCodeAt(0).toString(16)}}`);
}

/**
 * Sends a request with a token, and returns its JSON. With `raw`, texts keep their control characters. That is for keys and
 * values, whose exact bytes matter.
 * @param {string} path
 * @param {string | null} token
 * @returns {Promise<any>}
 */
async function send(path, token, { method = "GET", timeout = READ_TIMEOUT, raw = false } = {}) {
  const headers = new Headers({ "mainstay-console": "1" });
  if (token) headers.set("authorization", `Bearer ${token}`);
  const response = await fetch(path, { method, headers, signal: method === "GET" ? AbortSignal.timeout(timeout) : null });
  const text = await response.text();
  if (response.ok) return JSON.parse(text, raw ? undefined : visible);
  let reason = text;
  try { reason = JSON.parse(text, visible).error; } catch { /* The text itself is the message. */ }
  throw new (response.status === 504 ? Unknown : Refused)(reason.trim(), response.status);
}

/**
 * Sends a request as the current user.
 * @param {string} path
 * @param {Parameters<typeof send>[2]} [options]
 */
async function request(path, options) {
  const sender = session;
  const [result] = await Promise.allSettled([send(path, sender.token, options)]);
  if (sender !== session) throw new SignedOut();
  if (result.status === "fulfilled") return result.value;
  if (result.reason.status !== 401) throw result.reason;
  lock(sender.token ? `You were signed out: ${result.reason.message}.` : "");
  throw new SignedOut();
}

/** @param {typeof session} next */
function changeSession(next) {
  session = next;
  if (next.token) sessionStorage.setItem("token", next.token);
  else sessionStorage.removeItem("token");
  forgetCluster();
  showViewer();
  setText("login-error", "");
  $("login").hidden = !next.isLocked;
  $("verdict").hidden = next.isLocked;
}

/**
 * Shows only the form for a token.
 * @param {string} reason
 */
function lock(reason) {
  changeSession({ token: null, isLocked: true });
  setText("login-error", reason);
  $("token").focus();
}

/**
 * Says who is signed in.
 * @param {{ checks_users: boolean, viewer: Viewer }} [view]
 */
function showViewer(view) {
  const who = view?.viewer.user ? `Signed in as ${view.viewer.user}` : "Not signed in";
  setText("viewer", view?.checks_users ? `${who}, with the role ${view.viewer.role}` : "");
  // A certificate or the role for anonymous callers may allow less than the user's token.
  $("sign-in").hidden = !view?.checks_users || Boolean(session.token);
  $("sign-out").hidden = !session.token;
}

/**
 * Returns why the node does not show the cluster for a token, or `null` if it does.
 * @param {string} token
 */
async function refusalOf(token) {
  // A browser refuses to send other characters.
  if (!/^[ -~]+$/.test(token)) return "a token consists of ASCII characters";
  return send("v1/cluster", token).then(() => null, why);
}

$("login").onsubmit = async (event) => {
  event.preventDefault();
  const field = /** @type {HTMLInputElement} */ ($("token"));
  const token = field.value.trim();
  const isNewest = takeTurn("login");
  setText("login-error", "");
  const refusal = await refusalOf(token);
  if (!isNewest()) return;
  if (refusal !== null) {
    setText("login-error", `Cannot sign in: ${refusal}.`);
    field.select();
    return;
  }
  field.value = "";
  changeSession({ token, isLocked: false });
  updateAll();
};

$("sign-in").onclick = () => {
  $("login").hidden = !$("login").hidden;
  $("token").focus();
};

$("sign-out").onclick = () => {
  changeSession({ token: null, isLocked: false });
  // The node may show the cluster without a token. If it does not, this brings up the form.
  update();
};
