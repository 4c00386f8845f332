// Signs in, and sends requests with the token of the user.

class Refused extends Error {}
// The node does not know whether the request was executed.
class Unknown extends Refused {}

// Escapes control characters, so that a text from the object store cannot reverse the text around it.
function visible(_key, value) {
  if (typeof value !== "string") return value;
  return value.replace(/[\p{Cc}\p{Bidi_Control}]/gu, (c) => `\\u{${c.charCodeAt(0).toString(16)}}`);
}

// With `raw`, texts keep their control characters. That is for keys and values, whose exact bytes matter.
async function request(path, { method = "GET", timeout = READ_TIMEOUT, raw = false } = {}) {
  const headers = { "mainstay-console": "1" };
  const token = sessionStorage.getItem("token");
  if (token) headers.authorization = `Bearer ${token}`;
  const response = await fetch(path, { method, headers, signal: method === "GET" ? AbortSignal.timeout(timeout) : null });
  if (response.status === 401) {
    forgetKeys();
    $("login").hidden = false;
    $("verdict").hidden = $("content").hidden = $("sections").hidden = true;
    throw Object.assign(new Refused("this cluster needs a token"), { status: 401 });
  }
  const text = await response.text();
  if (response.ok) return JSON.parse(text, raw ? undefined : visible);
  let reason = text;
  try { reason = JSON.parse(text, visible).error; } catch { /* The text itself is the message. */ }
  throw Object.assign(new (response.status === 504 ? Unknown : Refused)(reason.trim()), { status: response.status });
}

const why = (e) => (e instanceof Refused ? e.message : "this node does not answer");

$("login").onsubmit = (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value.trim());
  $("login").hidden = true;
  $("verdict").hidden = false;
  updateAll();
};
