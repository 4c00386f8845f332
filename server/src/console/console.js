// Shows the cluster. All texts are inserted as text, never as HTML.
"use strict";

const VIEW_INTERVAL = 2000;
const EVENTS_INTERVAL = 10000;
const BACKUPS_INTERVAL = 60000;
const LOAD_SAMPLES = 150;
const EVENTS_SHOWN = 100;
const CALLERS_SHOWN = 10;

const $ = (id) => document.getElementById(id);
const state = { view: null, answered: 0, load: [], roles: "", backups: null };

function element(name, text, className) {
  const e = document.createElement(name);
  if (text !== undefined) e.textContent = text;
  if (className) e.className = className;
  return e;
}

class Refused extends Error {}
// The node does not know whether the request was executed.
class Unknown extends Refused {}

// Escapes control characters, so that a text from the object store cannot reverse the text around it.
function visible(_key, value) {
  if (typeof value !== "string") return value;
  return value.replace(/[\p{Cc}\p{Bidi_Control}]/gu, (c) => `\\u{${c.charCodeAt(0).toString(16)}}`);
}

async function request(path, method = "GET") {
  const headers = method === "GET" ? {} : { "mainstay-console": "1" };
  const token = sessionStorage.getItem("token");
  if (token) headers.authorization = `Bearer ${token}`;
  const response = await fetch(path, { method, headers });
  if (response.status === 401) {
    $("login").hidden = false;
    $("verdict").hidden = $("content").hidden = true;
    throw new Refused("this cluster needs a token");
  }
  const text = await response.text();
  if (response.ok) return JSON.parse(text, visible);
  let message = text;
  try { message = JSON.parse(text, visible).error; } catch { /* The text itself is the message. */ }
  throw new (response.status === 504 ? Unknown : Refused)(message.trim());
}

// Numbers and times

function duration(ms) {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const s = ms / 1000;
  if (s < 120) return `${s.toFixed(1)} s`;
  if (s < 7200) return `${Math.floor(s / 60)} min`;
  if (s < 172800) return `${Math.floor(s / 3600)} h`;
  return `${Math.floor(s / 86400)} days`;
}

function spell(latency) {
  if (latency === null) return "–";
  if (latency === Infinity) return "more than 8 s";
  return latency < 10 ? `${latency.toFixed(1)} ms` : duration(latency);
}

function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const unit = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 2 ** (10 * unit)).toFixed(unit ? 1 : 0)} ${units[unit]}`;
}

function time(us) {
  const at = new Date(us / 1000);
  const today = at.toDateString() === new Date().toDateString();
  const day = today ? "" : `${at.toLocaleDateString([], { month: "short", day: "numeric" })} `;
  return day + at.toLocaleTimeString([], { hourCycle: "h23" });
}

const ago = (us) => `${duration(Math.max(0, Date.now() - us / 1000))} ago`;

// The cluster

function showVerdict(view) {
  const [survival, loss] = view.sentences;
  const [sentence, details] = survival.split(/ \((?=mode )/);
  const failures = (view.bounded_loss ?? view).survives_node_failures;
  const level = failures === null ? "bad" : view.attention.length || failures === 0 ? "warning" : "good";
  $("verdict").className = level;
  const title = sentence.replace(/\.$/, "") + ".";
  if ($("survival").textContent !== title) $("survival").textContent = title;
  $("state").textContent = [loss, ...view.zone_sentences, ...(view.links?.links ?? []).map((link) => link.sentence)].join(" ");
  $("attention").replaceChildren(...view.attention.map((text) => element("li", text)));
  document.title = { good: "Mainstay", warning: "(!) Mainstay", bad: "(!!) Mainstay" }[level];
  $("cluster").textContent = details ? details.replace(/\)\.?$/, "") : "";
  $("failures").textContent = view.survives_node_failures ?? "–";
  const [primary, all] = view.loss ?? ["unknown", "unknown"];
  $("loss-primary").textContent = primary;
  $("loss-all").textContent = all;
}

function behind(member) {
  if (member.role === "primary") return "";
  if (member.lag_records === null) return "–";
  if (!member.lag_records && !member.lag_ms) return "0";
  const records = `${member.lag_records.toLocaleString()} records`;
  return member.lag_ms ? `${records}, ${duration(member.lag_ms)}` : records;
}

function nodeRow(member) {
  const row = element("tr");
  const name = element("td", `${member.id}`);
  name.append(element("span", member.addr, "quiet"));
  const role = element("td", member.role ?? "does not answer", member.role ? "" : "bad-text");
  if (["learner", "spare", "joining"].includes(member.part)) role.append(element("span", member.part, "quiet"));
  if (member.trouble) role.append(element("span", member.trouble, "warning-text"));
  const disk = element("td", "–", "number");
  if (member.disk_size_bytes && member.disk_free_bytes !== null) {
    const used = 1 - member.disk_free_bytes / member.disk_size_bytes;
    disk.textContent = `${Math.ceil(used * 100)} %`;
    if (used >= 0.9) disk.classList.add("bad-text");
    disk.append(element("span", `${size(member.disk_free_bytes)} free`, "quiet"));
  }
  row.append(name, role, element("td", behind(member), "number"), disk);
  return row;
}

function showNodes(members) {
  $("nodes").tBodies[0].replaceChildren(...members.map(nodeRow));
  const targets = members.filter((m) => m.role === "replica" && m.part === "voter").map((m) => `${m.id}`);
  $("switchover").hidden = !targets.length || !members.some((m) => m.role === "primary");
  // An open list must not change while somebody chooses.
  if (targets.join() !== [...$("target").options].map((o) => o.value).join()) {
    $("target").replaceChildren(...targets.map((id) => Object.assign(element("option", `node ${id}`), { value: id })));
  }
}

// The load is the difference between two views, so it starts when the page is opened.

function measure(kind, view, before) {
  let count = 0;
  const buckets = new Map();
  for (const member of view.members) {
    const [now, old] = [member[kind], before.members.find((m) => m.id === member.id)?.[kind]];
    // After a restart, a node counts from 0 again.
    if (!old || !old.buckets.length || now.count < old.count) continue;
    count += now.count - old.count;
    now.buckets.forEach(([bound, n], i) => buckets.set(bound, (buckets.get(bound) ?? 0) + n - old.buckets[i][1]));
  }
  const seconds = (view.time_us - before.time_us) / 1e6;
  const within = [...buckets].find(([, n]) => n >= count * 0.99);
  return { rate: count / seconds, latency: count ? (within ? within[0] * 1000 : Infinity) : null };
}

function chart(svg, values) {
  const known = values.filter((v) => v !== null && Number.isFinite(v));
  const max = Math.max(1e-9, ...known) * 1.1;
  svg.setAttribute("viewBox", `0 0 ${LOAD_SAMPLES - 1} 100`);
  svg.setAttribute("preserveAspectRatio", "none");
  const lines = [[]];
  values.forEach((value, i) => {
    if (value === null || !Number.isFinite(value)) return lines.push([]);
    lines.at(-1).push(`${LOAD_SAMPLES - values.length + i},${(100 - (value / max) * 98).toFixed(1)}`);
  });
  svg.replaceChildren(...lines.filter((l) => l.length).map((points) => {
    const line = document.createElementNS("http://www.w3.org/2000/svg", "polyline");
    line.setAttribute("points", points.length > 1 ? points.join(" ") : `${points[0]} ${points[0]}`);
    return line;
  }));
}

// Lists the callers with the largest share of the requests and of the bytes.
function showCallers(view, before) {
  const seconds = (view.time_us - before.time_us) / 1e6;
  const rates = new Map();
  for (const member of view.members) {
    const earlier = before.members.find((m) => m.id === member.id && m.role);
    if (!earlier) continue;
    const counters = new Map(Object.entries(earlier.callers ?? {}));
    for (const [name, now] of Object.entries(member.callers ?? {})) {
      // After a restart, a node counts from 0 again.
      const old = counters.get(name)?.requests <= now.requests ? counters.get(name) : {};
      const sum = rates.get(name) ?? { requests: 0, bytes: 0, delayed: 0, refused: 0 };
      for (const key of Object.keys(sum)) sum[key] += Math.max(0, now[key] - (old[key] ?? 0)) / seconds;
      if (Object.values(sum).some((n) => n > 0)) rates.set(name, sum);
    }
  }
  const [requests, bytes] = ["requests", "bytes"].map((key) => [...rates.values()].reduce((n, r) => n + r[key], 1));
  const share = (rate) => rate.requests / requests + rate.bytes / bytes;
  const busiest = [...rates].sort(([, a], [, b]) => share(b) - share(a)).slice(0, CALLERS_SHOWN);
  const number = (n, className = "") => element("td", Math.ceil(n).toLocaleString(), `number ${n ? className : ""}`);
  $("callers").hidden = !busiest.length;
  $("callers").tBodies[0].replaceChildren(...busiest.map(([name, rate]) => {
    const row = element("tr");
    row.append(element("td", name), number(rate.requests), element("td", size(rate.bytes), "number"),
      number(rate.delayed, "warning-text"), number(rate.refused, "bad-text"));
    return row;
  }));
}

function showLoad(view, before) {
  if (!before || view.time_us <= before.time_us) return;
  showCallers(view, before);
  state.load.push({ writes: measure("writes", view, before), reads: measure("reads", view, before) });
  state.load = state.load.slice(-LOAD_SAMPLES);
  for (const kind of ["writes", "reads"]) {
    const { rate, latency } = state.load.at(-1)[kind];
    $(`${kind}-rate`).textContent = `${Math.round(rate).toLocaleString()} per second`;
    $(`${kind}-latency`).textContent = spell(latency);
    chart($(`${kind}-chart`), state.load.map((s) => s[kind].rate));
    chart($(`${kind}-latency-chart`), state.load.map((s) => s[kind].latency));
  }
}

// Backups

function showBackups(backups) {
  state.backups = backups;
  const { bases, window_us: range, gaps, repository } = backups;
  $("backup-actions").hidden = !repository;
  // SVG elements have no property for this attribute.
  $("archive").toggleAttribute("hidden", !range);
  $("window").textContent = range ? duration(Date.now() - range[0] / 1000) : "none";
  $("window-from").textContent = range ? `since ${time(range[0])}` : "nothing can be restored";
  if (!repository) {
    $("backups").textContent = "No repository is configured. Start the nodes with --repository to back up every write.";
    return;
  }
  const count = `${bases.length} base backup${bases.length === 1 ? "" : "s"}`;
  $("backups").textContent = range
    ? `${count} in ${repository}, the newest from ${time(bases.at(-1).ts)}. ${gaps.length ? "" : "The archive has no gaps in the last 24 hours."}`
    : `There is no base backup in ${repository} yet.`;
  $("gaps").replaceChildren(...gaps.map((g) =>
    element("li", `Gap: no restore is possible to a moment between ${time(g.from)} and ${time(g.to)}.`, "bad-text")));
  if (range) drawArchive(range, bases, gaps);
}

function drawArchive([from, to], bases, gaps) {
  const x = (us) => Math.min(1000, Math.max(0, ((us - from) / Math.max(1, to - from)) * 1000));
  const box = (start, end, className) => {
    const r = document.createElementNS("http://www.w3.org/2000/svg", "rect");
    const width = Math.max(3, end - start);
    const all = { x: Math.min(start, 1000 - width), y: 0, width, height: 10, class: className };
    for (const [name, value] of Object.entries(all)) r.setAttribute(name, value);
    return r;
  };
  $("archive").setAttribute("viewBox", "0 0 1000 10");
  $("archive").setAttribute("preserveAspectRatio", "none");
  $("archive").replaceChildren(box(0, 1000, "kept"), ...bases.map((b) => box(x(b.ts), x(b.ts), "base")),
    ...gaps.map((g) => box(x(g.from), x(g.to), "gap")));
  const local = (us) => new Date(us / 1000 - new Date().getTimezoneOffset() * 60000).toISOString().slice(0, 19);
  [$("moment").min, $("moment").max] = [local(from), local(to)];
  if (!$("moment").value) $("moment").value = local(to);
}

function showCommand() {
  const at = new Date($("moment").value);
  const [from, to] = state.backups.window_us ?? [0, 0];
  if (Number.isNaN(at.getTime()) || at < from / 1000 - 1000 || at > to / 1000 + 1000) {
    return tell(`Choose a moment between ${time(from)} and ${time(to)}.`);
  }
  const quoted = state.backups.repository.replaceAll("'", "'\\''");
  const moment = at.toISOString().replace(".000", "");
  $("command-text").textContent =
    `mainstay restore --repository '${quoted}' --data ./restored --to-time ${moment} --new-cluster`;
  $("command").hidden = false;
}

// Events

function showEvents({ events }) {
  const failover = events.findLast((e) => e.event === "took_over");
  $("failover").textContent = failover ? `≤ ${duration(failover.interrupted_ms)}` : "–";
  $("failover-when").textContent = failover ? `without writes, ${ago(failover.time_us)}` : "none measured";
  $("no-events").hidden = events.length > 0;
  $("events").tBodies[0].replaceChildren(...events.slice(-EVENTS_SHOWN).reverse().map((e) => {
    const row = element("tr");
    const when = element("td", time(e.time_us));
    when.title = new Date(e.time_us / 1000).toISOString();
    const className = { info: "", warning: "warning-text", error: "bad-text" }[e.level];
    row.append(when, element("td", e.nodes.join(", "), "quiet"), element("td", e.text, className));
    return row;
  }));
}

// Actions

let hiding;
function tell(text) {
  $("result").textContent = text;
  $("result").hidden = false;
  clearTimeout(hiding);
  hiding = setTimeout(() => { $("result").hidden = true; }, 10000);
}

function ask(question, yes) {
  const dialog = $("confirm");
  $("question").textContent = question;
  $("yes").textContent = yes;
  dialog.showModal();
  return new Promise((resolve) => {
    $("yes").onclick = () => { resolve(true); dialog.close(); };
    $("no").onclick = () => dialog.close();
    dialog.onclose = () => resolve(false);
  });
}

async function act(button, path, started, done) {
  button.disabled = true;
  tell(started);
  try {
    tell(done(await request(path, "POST")));
  } catch (e) {
    const look = "Look at the events before you try again.";
    if (e instanceof Unknown) tell(`It is not known whether this was done: ${e.message}. ${look}`);
    else tell(e instanceof Refused ? `Not done: ${e.message}` : `The node did not answer. ${look}`);
  }
  button.disabled = false;
  await Promise.all([update(), updateEvents(), updateBackups()]);
}

$("switch").onclick = async () => {
  const id = $("target").value;
  if (await ask(`Node ${id} becomes the primary. No write is lost, and writes wait for a moment.`, "Switch over")) {
    await act($("switch"), `v1/switchover?to=${id}`, "Switching over…", (r) => `Node ${r.primary} is the primary now.`);
  }
};
$("backup").onclick = () =>
  act($("backup"), "v1/backups", "Taking a backup…", (r) => `The backup contains all writes up to LSN ${r.lsn}.`);
$("restore").onclick = showCommand;
$("login").onsubmit = (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value.trim());
  $("login").hidden = true;
  $("verdict").hidden = false;
  updateAll();
};

// Updates

async function update() {
  try {
    const view = await request("v1/cluster");
    showVerdict(view);
    showNodes(view.members);
    showLoad(view, state.view);
    state.view = view;
    state.answered = Date.now();
    $("content").hidden = false;
    document.body.classList.remove("stale");
    $("connection").textContent = "";
    const roles = view.members.map((m) => m.role).join();
    if (roles !== state.roles) updateEvents();
    state.roles = roles;
  } catch (e) {
    document.body.classList.add("stale");
    const since = state.answered ? `; this is the state of ${duration(Date.now() - state.answered)} ago` : "";
    $("connection").textContent = e instanceof Refused ? e.message : `This node does not answer${since}`;
  }
}

// These keep what they show if the node does not answer. `update` says so.
const updateEvents = () => request("v1/events").then(showEvents, () => {});
const updateBackups = () => request("v1/backups").then(showBackups, (e) => {
  if (e instanceof Refused) $("backups").textContent = `The repository cannot be read: ${e.message}`;
});
const updateAll = () => Promise.all([update(), updateEvents(), updateBackups()]);

function repeat(work, interval) {
  const next = async () => {
    if (!document.hidden) await work();
    setTimeout(next, interval);
  };
  setTimeout(next, interval);
}

updateAll();
repeat(update, VIEW_INTERVAL);
repeat(updateEvents, EVENTS_INTERVAL);
repeat(updateBackups, BACKUPS_INTERVAL);
document.addEventListener("visibilitychange", () => { if (!document.hidden) updateAll(); });
