// Shows the cluster, and keeps the page up to date.
// @ts-nocheck: this file has no type annotations.

const VIEW_INTERVAL = 2000;
const TREND_INTERVAL = 5000;
const EVENTS_INTERVAL = 10000;
const BACKUPS_INTERVAL = 60000;
// A node that is frozen or cut off keeps its connections open, so only a timeout shows it.
const VIEW_TIMEOUT = 5000;
const CALLERS_SHOWN = 10;
const BASES_SHOWN = 5;
const KEYS_SHOWN = 20;
const CHILDREN_SHOWN = 50;
const TRAFFIC_SHOWN = 5;
const VALUE_BYTES_SHOWN = 65536;
const MINUTE_US = 60e6;

const state = {
  view: null, answered: 0, roles: "", events: [], backups: null, showsAllBases: false,
  // The points of the charts, the time between two, and the time under the pointer.
  points: [], step: 0, pointer: null,
  // The requests for the pages of keys up to the one that is shown, and the request for the next one.
  pages: [], nextPage: null,
  traffic: null, showsAllTraffic: false,
};

// Quotes an argument for a shell.
const quote = (text) => (/^[\w/:.,+@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

// Names this cluster in a command, so that it cannot reach another one at the default address.
const endpoints = () => `--endpoints ${quote(state.view.members.filter((m) => m.role).map((m) => m.addr).join())}`;

// Says what a shell needs to reach this cluster, if it needs anything.
function clusterNeeds() {
  const { uses_tls: usesTls, checks_users: checksUsers } = state.view;
  if (!usesTls) return checksUsers ? "The shell needs a token in `MAINSTAY_TOKEN`, and `MAINSTAY_TOKEN_WITHOUT_TLS=true`." : "";
  const token = checksUsers ? ", or `MAINSTAY_TLS_CA` with the path of ca.crt and a token in `MAINSTAY_TOKEN`" : "";
  return `The shell needs \`MAINSTAY_TLS_CERT\` with the path of your certificate${token}.`;
}

const REPOSITORY_NEEDS = "To read the repository, the shell needs the credentials of its bucket or access to its directory, " +
  "and `MAINSTAY_KEY_FILE` if it is encrypted.";

// Numbers and times

function duration(ms) {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const s = ms / 1000;
  if (s < 120) return `${s.toFixed(1)} s`;
  if (s < 7200) return `${Math.floor(s / 60)} min`;
  if (s < 172800) return `${Math.floor(s / 3600)} h`;
  return `${Math.floor(s / 86400)} days`;
}

const count = (n, noun) => `${n.toLocaleString()} ${noun}${n === 1 ? "" : "s"}`;

// Formats an objective or the label of an axis, in the largest unit that needs no long fraction.
function span(ms) {
  const [per, unit] = [[3600000, "h"], [60000, "min"]].find(([n]) => ms >= n && ms % n === 0) ?? (ms >= 1000 ? [1000, "s"] : [1, "ms"]);
  return `${Number((ms / per).toFixed(3))} ${unit}`;
}

function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const unit = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 2 ** (10 * unit)).toFixed(unit ? 1 : 0)} ${units[unit]}`;
}

// The time zone of the browser at a moment.
function zone(us) {
  return new Intl.DateTimeFormat([], { timeZoneName: "short" }).formatToParts(us / 1000).find((part) => part.type === "timeZoneName").value;
}

function time(us) {
  const at = new Date(us / 1000);
  const today = at.toDateString() === new Date().toDateString();
  const day = today ? "" : `${at.toLocaleDateString([], { month: "short", day: "numeric" })} `;
  return `${day}${at.toLocaleTimeString([], { hourCycle: "h23" })} ${zone(us)}`;
}

const ago = (us) => `${duration(Math.max(0, Date.now() - us / 1000))} ago`;

// The cluster

// Only a linked cluster has a name. The start of its ID tells any other one apart.
function showName(view, level) {
  const name = view.links?.name || view.cluster.slice(0, 8);
  setText("name", name && `cluster ${name}`);
  $("name").title = view.cluster;
  document.title = `${{ good: "", warning: "(!) ", bad: "(!!) " }[level]}Mainstay ${name}`;
}

function showVerdict(view) {
  const [survival, loss] = view.sentences;
  const [sentence, details] = survival.split(/ \((?=mode )/);
  const lacksPrimary = view.findings.some((finding) => finding.kind === "no_primary");
  const level = { ok: "good", warning: "warning", down: "bad" }[view.verdict];
  // Green would suggest that a single node or a standby survives a failure.
  $("verdict").className = level === "good" && !(view.bounded_loss ?? view).survives_node_failures ? "" : level;
  setText("survival", sentence.replace(/\.$/, "") + ".");
  const sentences = [loss, ...view.repository_sentences, ...view.zone_sentences, ...(view.links?.links ?? []).map((link) => link.sentence), view.upgrade ?? ""];
  fill($("state"), sentences.map((text) => messageElement("span", `${text} `)));
  const item = (finding, text, className) => identified([finding.kind, finding.node, finding.link].join(), messageElement("li", text, className));
  // `attention` has a line for each warning, with its runbook.
  const warnings = view.findings.filter((finding) => finding.level === "warning").map((finding, i) => item(finding, view.attention[i]));
  const notes = view.findings.filter((finding) => finding.level === "note").map((finding) => item(finding, finding.text, "quiet"));
  fill($("attention"), [...warnings, ...notes]);
  showName(view, level);
  setText("cluster", [`seen from node ${view.node}`, ...(details ? [details.replace(/\)\.?$/, "")] : [])].join(", "));
  $("next").hidden = !lacksPrimary;
  if (lacksPrimary) showNextStep(view);
}

// Says what an operator can do for a cluster without a primary.
function showNextStep({ members, mode }) {
  const voters = members.filter((m) => ["voter", "witness"].includes(m.part));
  const down = voters.filter((m) => !m.role);
  // A voter that is joining again has lost its data, and cannot vote.
  const gone = voters.filter((m) => !m.role || m.role === "joining");
  const left = members.filter((m) => m.role && m.role !== "joining" && m.part !== "witness");
  const names = down.map((m) => `node ${m.id} (${m.addr})`).join(" or ");
  const hasMajority = gone.length * 2 < voters.length;
  let step = `Start ${names} again with its data${down.length > 1 ? ": as many of them as you can, because not all may be needed" : ""}. ` +
    "The cluster then elects a primary by itself. If a node runs already, check the network.";
  if (!voters.length) step = "This node has no data, so it does not know the cluster. Open the console of another node, and check that this one reaches their ports for peers.";
  else if (!gone.length) step = "All voters answer, so an election should end within seconds. If it does not, check that the nodes reach each other on their ports for peers.";
  else if (hasMajority && mode === "quorum") step = "Wait a few seconds for the election. If it does not end, check that the nodes reach each other on their ports for peers.";
  else if (!down.length) step = "A node that has lost its data cannot prove that no write is missing. If no election ends within seconds, the cluster needs your decision.";
  setMessage("next-step", `${step} \`mainstay runbook no-primary\` has the details.`);
  $("last-resort").hidden = $("promote").parentElement.hidden = !gone.length || !left.length || (hasMajority && mode === "quorum");
  setText("last-resort", "Only if the data of every missing node is gone forever, promote a remaining node. This can lose acknowledged writes:");
  const destroyed = hasMajority ? "" : ` --destroyed ${gone.map((m) => m.id)}`;
  setText("promote", `mainstay cluster promote --accept-loss${destroyed} ${endpoints()}`);
  setMessage("promote-needs", $("last-resort").hidden ? "" : clusterNeeds());
}

const isLoopback = (host) => /^(127\.[\d.]+|localhost|\[::1\])(:\d+)?$/.test(host);

// Returns a link to the console of a member, or `null` if it has none that this browser could reach.
function consoleLink(member, text) {
  if (!/^https?:\/\/[\w.:[\]-]+$/.test(member.console ?? "")) return null;
  // The loopback address of another machine would lead to this one.
  if (isLoopback(member.console.split("//")[1]) && !isLoopback(member.addr)) return null;
  return Object.assign(element("a", text), { href: member.console });
}

// Says that this node does not answer, and offers the nodes that did.
function showOffline(error) {
  const { view } = state;
  const since = view ? ` The page shows the state of ${duration(Date.now() - state.answered)} ago.` : "";
  const node = view ? `Node ${view.node}, which serves this page,` : "This node";
  setMessage("connection", `${node} ${error instanceof Refused ? `answers: ${error.message}` : "does not answer"}.${since}`);
  fill($("others"), (view?.members ?? []).filter((m) => m.id !== view.node && m.role).map((m) =>
    consoleLink(m, `Open the console of node ${m.id}`) ??
    element("span", `Node ${m.id} (${m.addr}) serves its console ${m.console ? "only on its own machine" : "at an unknown address"}.`)));
  $("offline").hidden = false;
  document.body.classList.add("stale");
  document.title = "(?) Mainstay";
}

function lagCell({ role, lag_records: records, lag_ms: ms }) {
  if (role === "primary") return cell("");
  if (records === null) return cell("–", "number");
  if (!records && !ms) return cell(role ? "0" : "–", "number");
  return cell(count(records, "record"), "number", ms ? duration(ms) : "");
}

function nodeRow(member) {
  const name = `node ${member.id}`;
  const link = member.role && member.id !== state.view.node ? consoleLink(member, name) : null;
  const part = ["learner", "spare", "joining"].includes(member.part) ? member.part : "";
  const role = cell(member.role ?? "does not answer", member.role ? "" : "bad-text", part);
  if (member.trouble) role.append(messageElement("span", member.trouble, "warning-text"));
  const data = member.data_bytes === null ? cell("–", "number") : cell(size(member.data_bytes), "number", `${size(member.log_bytes)} of log`);
  let disk = cell("–", "number");
  if (member.disk_size_bytes && member.disk_free_bytes !== null) {
    const used = 1 - member.disk_free_bytes / member.disk_size_bytes;
    disk = cell(`${Math.ceil(used * 100)} %`, used >= 0.9 ? "number bad-text" : "number", `${size(member.disk_free_bytes)} free`);
  }
  return row(cell(link ?? name, "", member.addr), role, cell(member.zone || "–"), cell(member.version || "–"), lagCell(member), data, disk);
}

function linkRow(link) {
  const known = (ms) => (ms === null ? "unknown" : duration(ms));
  const note = link.state === "down" ? link.last_error : link.compared_keys === null ? "" : `${count(link.compared_keys, "key")} compared`;
  const isLate = state.view.findings.some((finding) => finding.kind === "link_behind" && finding.link === link.name);
  const lacks = link.rpo_records === 0 ? cell("nothing", "number")
    : cell(known(link.rpo_ms), isLate ? "number bad-text" : "number", link.rpo_records ? count(link.rpo_records, "write") : "");
  const conflicts = cell(link.conflicts.toLocaleString(), link.conflicts ? "number warning-text" : "number");
  if (link.conflicts) conflicts.title = "“mainstay link conflicts” lists them";
  return row(cell(link.name, "", link.addresses.join(", ")), cell(link.state, link.state === "down" ? "bad-text" : "", note),
    lacks, cell(known(link.behind_ms), "number"), cell(link.copied.toLocaleString(), "number"), conflicts);
}

function showLinks({ links, link_objective_ms: objective }) {
  $("links-section").hidden = !links?.links.length;
  if (!links) return;
  setText("links-note", `of cluster ${links.name}${objective ? `; RPO objective: ${span(objective)}` : ""}`);
  setRows("links", links.links.map((link) => identified(link.name, linkRow(link))));
}

function showLosses(table) {
  $("losses-section").hidden = !table.length;
  setRows("losses", table.map((cells) => row(...cells.map((text) => messageElement("td", text)))));
}

function showNodes(members) {
  setRows("nodes", members.map((member) => identified(member.id, nodeRow(member))));
  const targets = members.filter((m) => m.role === "replica" && m.part === "voter").map((m) => `${m.id}`);
  $("switchover").hidden = !targets.length || !members.some((m) => m.role === "primary");
  fill($("target"), targets.map((id) => identified(id, Object.assign(element("option", `node ${id}`), { value: id }))));
}

// Charts

const rate = (n) => `${n.toLocaleString([], { maximumFractionDigits: n < 10 ? 1 : 0 })} per second`;
const compact = (n) => n.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
const latency = (ms) => `≤ ${ms < 10 ? `${(Math.ceil(ms * 10) / 10).toFixed(1)} ms` : duration(Math.ceil(ms))}`;

// Describes the charts. A series has a name, a color, and a function that returns its value at a point, if that is known.
function charts() {
  const load = (kind) => [{ name: "", color: 0, at: (p) => p[kind]?.per_second }];
  const percentiles = (kind) => [["median", "p50_us"], ["p99", "p99_us"]]
    .map(([name, field], color) => ({ name, color, at: (p) => (p[kind]?.[field] ?? NaN) / 1000 }));
  const replicas = [...new Set(state.points.flatMap((p) => Object.keys(p.replica_lag_ms)))].sort((a, b) => a - b);
  const lags = replicas.map((id, i) => ({ name: `node ${id}`, color: i % 4, at: (p) => p.replica_lag_ms[id] }));
  const archive = [{ name: "", color: 0, at: (p) => p.archive_lag_ms }];
  const { view } = state;
  const whyNoArchive = view.standby_of ? "a standby does not archive" : view.loss && !view.archive && "no repository";
  return [
    { id: "writes", series: load("writes"), format: rate, tick: compact, least: 10 },
    { id: "latency", series: percentiles("writes"), format: latency, tick: span, least: 1, none: (p) => p.writes && "no writes" },
    { id: "lag", series: lags, format: duration, tick: span, least: 10, none: () => view.members.length === 1 && !view.standby_of && "no replicas" },
    { id: "reads", series: load("reads"), format: rate, tick: compact, least: 10 },
    { id: "read-latency", series: percentiles("reads"), format: latency, tick: span, least: 1, none: (p) => p.reads && "no reads" },
    { id: "archive", series: archive, format: duration, tick: span, least: 1000, objective: view.archive?.rpo_ms, none: () => whyNoArchive },
  ];
}

// Returns the changes of the primary. An event has the exact time, but is gone with its node. The points remain.
function failovers() {
  const all = state.events.filter((e) => e.event === "took_over").map((e) => ({ at: e.time_us, node: e.nodes[0], text: e.text }));
  const led = state.points.filter((p) => p.primary !== null);
  led.slice(1).forEach((p, i) => {
    const isKnown = all.some((f) => f.node === p.primary && f.at > led[i].time_us - state.step && f.at < p.time_us + state.step);
    if (p.epoch > led[i].epoch && !isKnown) all.push({ at: p.time_us, node: p.primary, text: `node ${p.primary} became the primary` });
  });
  return all.sort((a, b) => a.at - b.at);
}

// Returns a round number from `max` up, whose half is round, too.
function axisEnd(max) {
  const power = 10 ** Math.floor(Math.log10(max));
  return [1, 2, 4, 6, 8, 10].map((n) => n * power).find((end) => end >= max);
}

// Splits a series where it is unknown, so that no line crosses a gap.
function stretches(series) {
  const all = [];
  let last = -Infinity;
  for (const point of state.points.filter((p) => Number.isFinite(series.at(p)))) {
    if (point.time_us - last > state.step) all.push([]);
    all.at(-1).push(point);
    last = point.time_us;
  }
  return all;
}

function timeAxis(from, to, x, bottom) {
  const minutes = [1, 2, 5, 10, 15, 30].find((n) => x(from + n * MINUTE_US) - x(from) >= 52) ?? 30;
  const ticks = [];
  for (let at = Math.ceil(from / minutes / MINUTE_US) * minutes * MINUTE_US; at <= to; at += minutes * MINUTE_US) {
    const label = new Date(at / 1000).toLocaleTimeString([], { hourCycle: "h23", hour: "2-digit", minute: "2-digit" });
    ticks.push(shape("line", { x1: x(at), x2: x(at), y1: bottom, y2: bottom + 4 }),
      shape("text", { x: x(at), y: bottom + 16, "text-anchor": "middle" }, label));
  }
  return ticks;
}

function drawChart(chart, [from, to], marks) {
  const svg = $(`${chart.id}-chart`).querySelector("svg");
  const { width, height } = svg.getBoundingClientRect();
  const [left, right, top, bottom] = [50, width - 16, 14, height - 20];
  if (right <= left) return;
  const end = axisEnd(Math.max(chart.least, ...chart.series.flatMap((s) => state.points.map(s.at).filter(Number.isFinite))));
  const x = (us) => left + ((us - from) / (to - from)) * (right - left);
  const y = (value) => bottom - (value / end) * (bottom - top);
  const level = (value) => shape("line", { x1: left, x2: right, y1: y(value), y2: y(value) });
  const upright = (us, more = {}) => shape("line", { x1: x(us), x2: x(us), y1: top - 2, y2: bottom, ...more });
  const grid = [0, end / 2, end].flatMap((value) =>
    [level(value), shape("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, value ? chart.tick(value) : "0")]);
  const lines = chart.series.flatMap((series) => stretches(series).map((stretch) => {
    const points = [stretch[0], ...stretch].map((p) => `${x(p.time_us).toFixed(1)},${y(series.at(p)).toFixed(1)}`).join(" ");
    return shape("polyline", { points, class: `series-${series.color}${stretch.length > 1 ? "" : " dot"}` });
  }));
  const changes = marks.map((mark, i) => {
    // Of two labels that would overlap, the later one stays.
    const hasRoom = !marks[i + 1] || x(marks[i + 1].at) - x(mark.at) > 56;
    const label = shape("text", { x: Math.min(x(mark.at), width - 28), y: top - 5, "text-anchor": "middle" }, hasRoom ? `→ node ${mark.node}` : "");
    return shape("g", { class: "failover" }, shape("title", {}, `${time(mark.at)}: ${mark.text}`), upright(mark.at), label);
  });
  const objective = chart.objective && chart.objective <= end
    ? [shape("g", { class: "objective" }, level(chart.objective), shape("text", { x: left + 2, y: y(chart.objective) - 3 }, "RPO objective"))] : [];
  const pointer = state.pointer === null ? [] : [upright(state.pointer, { class: "pointer" })];
  fill(svg, [...grid, ...timeAxis(from, to, x, bottom), ...objective, ...lines, ...changes, ...pointer]);
  const point = (us) => {
    if (us === state.pointer) return;
    state.pointer = us;
    showCharts();
  };
  svg.onpointerleave = () => point(null);
  svg.onpointermove = (event) => {
    const part = Math.min(1, Math.max(0, (event.clientX - svg.getBoundingClientRect().left - left) / (right - left)));
    point(Math.round((from + part * (to - from)) / state.step) * state.step);
  };
}

// Names each line of a chart, with its value at a point. A line keeps its name while it has no value.
function legend(chart, point) {
  const value = (s) => (point && Number.isFinite(s.at(point)) ? chart.format(s.at(point)) : "");
  const listed = chart.series.filter((s) => value(s) || (s.name && stretches(s).length));
  const keys = listed.map((s) => element("span", [s.name, value(s)].filter(Boolean).join(": "), `series-${s.color}`));
  return listed.some(value) ? keys : [...keys, element("span", (point && chart.none?.(point)) || "unknown")];
}

function showCharts() {
  if (!state.view || !state.step) return;
  const newest = state.points.at(-1);
  const isCurrent = newest?.time_us > state.view.time_us - 4 * state.step;
  const to = Math.max(state.view.time_us, newest?.time_us ?? 0);
  const from = Math.max(to - 60 * MINUTE_US, Math.min(to - 2 * MINUTE_US, state.points[0]?.time_us ?? to));
  state.points = state.points.filter((p) => p.time_us >= from);
  const shown = state.pointer === null ? isCurrent && newest : state.points.find((p) => p.time_us === state.pointer);
  setText("span", state.pointer === null ? `last ${Math.round((to - from) / MINUTE_US)} minutes, times in ${zone(to)}` : `at ${time(state.pointer)}`);
  const marks = failovers().filter((f) => f.at >= from && f.at <= to);
  for (const chart of charts()) {
    drawChart(chart, [from, to], marks);
    fill($(`${chart.id}-chart`).querySelector("span"), legend(chart, shown));
  }
  const recent = state.points.slice(-3);
  const silent = state.view.members.filter((m) => m.role && recent.length === 3 && !recent.some((p) => p.nodes.includes(m.id)));
  $("unreported").hidden = !silent.length;
  setText("unreported", `The charts lack the samples of ${silent.map((m) => `node ${m.id}`).join(" and ")}. ` +
    "A node has none if it has just started, and they do not line up if its clock is wrong.");
}

function showTrend({ points, step_us: step }) {
  const all = new Map([...state.points, ...points].map((p) => [p.time_us, p]));
  state.points = [...all.values()].sort((a, b) => a.time_us - b.time_us);
  state.step = step;
  showCharts();
}

// Lists the callers with the largest share of the requests and of the bytes.
function showCallers(view, before) {
  if (!before || view.time_us <= before.time_us) return;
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
  setRows("callers", busiest.map(([name, used]) => identified(name, row(cell(name), number(used.requests), cell(size(used.bytes), "number"),
    number(used.delayed, "warning-text"), number(used.refused, "bad-text")))));
}

// Backups

// Returns the first and the last moment that can be restored. The primary knows a newer end than the last listing.
function restoreWindow() {
  const range = state.backups?.window_us;
  return range ? [range[0], Math.max(range[1], state.view.archive?.newest_restorable_us ?? 0)] : null;
}

function testRestore(archive) {
  if (!archive) return "";
  const test = archive.test_restore;
  if (!test) return "The primary knows of no test restore yet.";
  if (test.error) return `The last test restore failed ${ago(test.ended_us)}: ${test.error}`;
  if (test.percent >= 100) return `The last test restore succeeded ${ago(test.ended_us)}, in ${duration(test.took_ms)}.`;
  return `The last test read ${test.percent || "less than 1"} % of the data ${ago(test.ended_us)}, in ${duration(test.took_ms)}, and found no damage.`;
}

// Returns the summary of the backups, and the two lines of the restore window if there is none.
function describeBackups(view, backups) {
  if (!backups) return ["Reading the repository…", "unknown", ""];
  if (backups.error) return [`The repository cannot be read: ${backups.error}`, "unknown", "repository not read"];
  const { repository, bases, gaps } = backups;
  if (!repository && view.repository) return [`This node does not use ${view.repository}. The console of the primary lists the backups.`, "unknown", ""];
  if (!repository && !view.loss) return ["This node knows no repository.", "unknown", ""];
  const nothing = ["none", "nothing can be restored"];
  if (!repository) return ["No repository is configured. Start the nodes with `--repository` to back up every write.", ...nothing];
  if (!backups.window_us) return [`There is no base backup in ${repository} yet.`, ...nothing];
  // A listing cannot prove that the objects are usable.
  const whole = gaps.length || view.tiles.window_doubt ? "" : ` The archive has no gaps since ${time(backups.gaps_since_us)}.`;
  return [`${count(bases.length, "base backup")} in ${repository}.${backups.isOld ? " The repository is slow to answer, so this list may be old." : whole}`];
}

function showBackups() {
  const { view, backups } = state;
  if (!view) return;
  const range = restoreWindow();
  const [summary, length, since] = describeBackups(view, backups);
  setMessage("backups", summary);
  const listed = range ? { figure: duration((range[1] - range[0]) / 1000), note: `since ${time(range[0])}` } : { figure: length, note: since };
  showTile("window", view.tiles.window_doubt ?? { ...listed, tone: "plain" });
  setMessage("test-restore", testRestore(view.archive));
  $("test-restore").className = view.archive?.test_restore?.error ? "bad-text" : "";
  $("backup-actions").hidden = !view.archive && !range;
  $("backup").hidden = !view.archive;
  $("restorable").hidden = $("restore-form").hidden = !range;
  if (!range) return;
  const { bases, gaps, restore_points: points } = backups;
  fill($("gaps"), gaps.map((g) =>
    element("li", `Gap: no restore is possible to a moment between ${time(g.from)} and ${time(g.to)}.`, "bad-text")));
  const names = (base) => Object.keys(points ?? {}).filter((name) => points[name] === base.id).map((name) => `restore point ${name}`);
  setRows("bases", bases.slice(state.showsAllBases ? 0 : -BASES_SHOWN).reverse().map((base) =>
    identified(base.id, row(cell(base.id, "", names(base).join(", ")), cell(time(base.ts)), cell(`${base.lsn}`, "number"), cell(size(base.bytes), "number")))));
  $("all-bases").hidden = bases.length <= BASES_SHOWN;
  setText("all-bases", state.showsAllBases ? "Show fewer" : `Show all ${bases.length}`);
  drawArchive(range, bases, gaps);
}

function showRecoveries({ recoveries }) {
  $("recoveries-section").hidden = !recoveries.length;
  setRows("recoveries", recoveries.toReversed().map((r) =>
    identified(r.began_us, row(cell(time(r.began_us)), messageElement("td", r.text, r.rpo.is_met === false || r.rto.is_met === false ? "bad-text" : "")))));
}

function localTime(us) {
  const at = new Date(us / 1000);
  return new Date(at - at.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

function drawArchive([from, to], bases, gaps) {
  const x = (us) => Math.min(1000, Math.max(0, ((us - from) / Math.max(1, to - from)) * 1000));
  const box = (start, end, className) => {
    const width = Math.max(3, end - start);
    return shape("rect", { x: Math.min(start, 1000 - width), y: 0, width, height: 10, class: className });
  };
  $("archive").setAttribute("viewBox", "0 0 1000 10");
  $("archive").setAttribute("preserveAspectRatio", "none");
  fill($("archive"), [box(0, 1000, "kept"), ...bases.map((b) => box(x(b.ts), x(b.ts), "base")),
    ...gaps.map((g) => box(x(g.from), x(g.to), "gap"))]);
  setText("archive-from", `restorable from ${time(from)}`);
  setText("moment-zone", zone(new Date($("moment").value).getTime() * 1000 || to));
  setText("archive-to", `to ${time(to)}`);
  if (!$("moment").value && document.activeElement !== $("moment")) $("moment").value = localTime(to);
}

function showCommand() {
  const chosen = new Date($("moment").value).getTime() * 1000;
  const [from, to] = restoreWindow();
  $("command").hidden = true;
  if (!(chosen > from - 1e6 && chosen < to + 1e6)) return tell(`Choose a moment between ${time(from)} and ${time(to)}.`);
  // The field has whole seconds, and the window does not.
  const us = Math.min(to, Math.max(from, chosen));
  const gap = state.backups.gaps.find((g) => us > g.from && us < g.to);
  if (gap) return tell(`The archive has a gap there. Choose a moment before ${time(gap.from)} or after ${time(gap.to)}.`);
  const fraction = us % 1e6 ? `.${`${us % 1e6}`.padStart(6, "0")}` : "";
  const moment = `${new Date(us / 1000).toISOString().slice(0, 19)}${fraction}Z`;
  setText("command-text", `mainstay restore --repository ${quote(state.backups.address)} --data ./restored --to-time ${moment} --new-cluster`);
  setMessage("command-needs", REPOSITORY_NEEDS);
  $("command").hidden = false;
}

// Keys. The page reads them with the user's own rights.

// Scans with the newest data if the cluster has a primary, and otherwise with the data of this node.
async function scan(query) {
  const isStale = !state.view.loss && !/(^|&)stale=/.test(query);
  const page = await request(`v1/scan?${query}${isStale ? "&stale=true" : ""}`, { raw: true });
  return { ...page, note: isStale || /(^|&)stale=/.test(query) ? " This is the data of this node, which may be old." : "" };
}

// Returns a function that tells whether no later call has been made, so that a slow response cannot replace a newer one.
const turns = {};
function takeTurn(name) {
  const turn = (turns[name] = {});
  return () => turns[name] === turn;
}

const keyButton = (bytes) => button(shortKeyText(bytes), "link key", () => showDetail({ bytes, isPrefix: false }));
const folderButton = (bytes, text) => button(text, "link key", () => showFolder(bytes));
// The label has another font, so that it cannot pass for a key.
const allKeysButton = (label) => button(label, "link", () => showFolder(new Uint8Array()));
const separator = () => parseKey($("separator").value);

// Returns a button for each level of a prefix.
function path(prefix) {
  const [parts, mark] = [[allKeysButton("all keys")], separator()];
  for (let start = 0, end = 1; end <= prefix.length; end++) {
    const endsLevel = mark.length && end - start >= mark.length && mark.every((byte, i) => prefix[end - mark.length + i] === byte);
    if (!endsLevel && end < prefix.length) continue;
    parts.push(element("span", "›", "quiet"), folderButton(prefix.slice(0, end), keyText(prefix.slice(start, end))));
    start = end;
  }
  return parts;
}

function childRow(child, prefix, total) {
  const bytes = bytesOf(child, "name");
  const name = cell(child.is_prefix ? folderButton(bytes, `${shortKeyText(bytes.slice(prefix.length))}…`) : keyButton(bytes));
  name.append(Object.assign(element("meter"), { max: total || 1, value: child.stored_bytes }));
  const live = (text) => cell(child.counted ? text : `at least ${text}`, "number");
  return row(name, cell(size(child.stored_bytes), "number"), live(size(child.live_bytes)), live(child.live_keys.toLocaleString()));
}

function describeFolder(usage) {
  const { total } = usage;
  const live = `${total.counted ? "" : "at least "}${size(total.live_bytes)} in ${count(total.live_keys, "key")}`;
  const rest = size(usage.children.reduce((bytes, child) => bytes - child.stored_bytes, total.stored_bytes));
  const unlisted = usage.complete ? usage.unlisted && `${rest} of that is in ${count(usage.unlisted, "smaller name")}.`
    : `${rest} of that is not listed. There are too many names to read all, so these are the largest of a sample.`;
  const readers = usage.log_readers.map((reader) => ` The last ${size(reader.bytes)} is retained for ${visible("", reader.description)}.`);
  const stored = usage.complete && !usage.children.length ? "stores no such keys."
    : `stores about ${size(total.stored_bytes)} here, with old versions; ${live} is live. Stored sizes are estimated from the indexes.`;
  return `Node ${usage.node} ${stored} ${unlisted ? `${unlisted} To find another name, type its start. ` : ""}` +
    `The log of all keys takes ${size(usage.log_bytes)}.${readers.join("")}`;
}

// Shows the largest prefixes and keys on the next level of a prefix.
async function showFolder(prefix) {
  const isNewest = takeTurn("keys");
  const query = `prefix=${encode(prefix)}&separator=${encode(separator())}&limit=${CHILDREN_SHOWN}&stale=${!state.view.loss}`;
  $("prefix").value = keyText(prefix);
  const usage = await request(`v1/usage?${query}`, { raw: true }).catch((error) => ({ error, children: [] }));
  if (!isNewest()) return;
  $("path").replaceChildren(...path(prefix));
  $("children").tBodies[0].replaceChildren(...usage.children.map((child) => childRow(child, prefix, usage.total.stored_bytes)));
  $("children").hidden = !usage.children.length;
  setText("folder-note", usage.error ? `The sizes cannot be read: ${why(usage.error)}` : describeFolder(usage));
  $("listing").hidden = $("detail").hidden = true;
  $("folder").hidden = false;
  $("path").scrollIntoView({ block: "nearest" });
}

async function showKeys(pages) {
  const isNewest = takeTurn("keys");
  const page = await scan(pages.at(-1)).catch((error) => ({ error, entries: [] }));
  if (!isNewest()) return;
  state.pages = pages;
  state.nextPage = page.next_page?.split("?")[1];
  const found = page.entries.length ? `As of LSN ${page.lsn}.` : pages.length > 1 ? "There are no more keys." : "No key has this prefix.";
  setText("keys-note", page.error ? `The keys cannot be read: ${why(page.error)}` : found + page.note);
  $("keys").tBodies[0].replaceChildren(...page.entries.map((entry) =>
    row(cell(keyButton(bytesOf(entry, "key"))), cell(`${entry.version}`, "number"))));
  $("listing").hidden = false;
  $("folder").hidden = true;
  $("keys").hidden = !page.entries.length;
  $("pages").hidden = pages.length === 1 && !state.nextPage;
  $("previous-keys").disabled = pages.length === 1;
  $("next-keys").disabled = !state.nextPage;
}

async function showValue(key, isNewest) {
  // A scan, because a browser would treat the key `..` in a path as a directory.
  const page = await scan(`prefix=${encode(key)}&end=${encode(key)}%00`).catch((error) => ({ error }));
  if (!isNewest()) return;
  if (page.error) return setText("value-note", `The value cannot be read: ${why(page.error)}`);
  const [entry] = page.entries;
  if (!entry) return setText("value-note", `The key does not exist now.${page.note}`);
  const value = bytesOf(entry, "value");
  const isCut = value.length > VALUE_BYTES_SHOWN;
  const expiry = entry.expiry_us ? `, expires at ${time(entry.expiry_us)}` : "";
  setText("value-note", `Version ${entry.version}, ${size(value.length)}${expiry}.${isCut ? ` The first ${size(VALUE_BYTES_SHOWN)} are shown.` : ""}${page.note}`);
  setText("value", valueText(value.subarray(0, VALUE_BYTES_SHOWN), { isCut, keepsLines: true }));
  $("value").hidden = !value.length;
}

// Shows the value and the history of a key, or the changes of all keys with a prefix.
function showDetail(keys) {
  const isNewest = takeTurn("detail");
  const lead = !keys.isPrefix ? "" : keys.bytes.length ? "Changes of keys that start with " : "Changes of all keys";
  fill($("detail-title"), [document.createTextNode(lead), element("span", keyText(keys.bytes), "key")]);
  setText("value-note", "");
  setText("value", "");
  setRows("history", []);
  setText("history-note", "Reading…");
  $("value").hidden = $("undo").hidden = $("history").hidden = $("more-changes").hidden = $("older").hidden = true;
  $("detail").hidden = false;
  $("detail-title").scrollIntoView({ block: "nearest" });
  if (!keys.isPrefix) showValue(keys.bytes, isNewest);
  if (state.view.loss) showHistory(keys, isNewest);
  else setText("history-note", "Only a primary serves the history.");
}

// The busiest keys and the slow requests

const caller = ({ user, address }) => visible("", [user, address].filter(Boolean).join(" at "));

function busyRow(key) {
  const bytes = bytesOf(key, "name");
  const folder = bytes.length ? folderButton(bytes, `${keyText(bytes)}…`) : allKeysButton(key.is_rest ? "other keys" : "any key");
  const name = key.is_prefix ? folder : keyButton(bytes);
  const number = (n) => cell(n.toLocaleString([], { maximumFractionDigits: n < 10 ? 1 : 0 }), "number");
  const callers = element("td");
  callers.append(...key.callers.map((c, i) => element("span", caller(c), i ? "quiet" : "")));
  const load = [number(key.reads_per_second), number(key.writes_per_second), cell(size(key.bytes_per_second), "number")];
  return identified(`${key.is_prefix} ${encode(bytes)}`, row(cell(name), ...load, callers));
}

function slowRow(r) {
  const [key, end] = [bytesOf(r, "key"), ("end" in r || "end_base64" in r) && bytesOf(r, "end")];
  const isPrefix = end && key.length && end.length === key.length && end.every((byte, i) => byte === key[i] + (i === key.length - 1));
  const range = !end ? keyText(key) : isPrefix ? `${keyText(key)}…` : end.length ? `${keyText(key)} to ${keyText(end)}`
    : key.length ? `from ${keyText(key)}` : "all keys";
  const what = cell(element("span", `${visible("", r.operation)} ${range}${r.more_keys ? ` and ${r.more_keys} more` : ""}`, "key"));
  if (r.error) what.append(element("span", visible("", r.error), "bad-text"));
  return identified(`${r.node} ${r.time_us}`, row(what, cell(duration(r.duration_us / 1000), "number"), cell(r.returned.toLocaleString(), "number"),
    cell(r.skipped.toLocaleString(), "number"), cell(caller(r)), cell(`${time(r.time_us)} on node ${r.node}`)));
}

function showTraffic() {
  $("traffic").hidden = !state.traffic;
  if (!state.traffic) return;
  const { busiest, slow_requests: slow, missing } = state.traffic;
  for (const [id, all, toRow] of [["busiest", busiest, busyRow], ["slow", slow, slowRow]]) {
    setRows(id, all.slice(0, state.showsAllTraffic ? all.length : TRAFFIC_SHOWN).map(toRow));
    $(id).hidden = !all.length;
    $(`no-${id}`).hidden = all.length > 0;
  }
  $("traffic-note").hidden = !missing.length;
  setText("traffic-note", `These lists lack ${visible("", missing.join(" and "))}. A node reports nothing if it is down.`);
  $("more-traffic").hidden = Math.max(busiest.length, slow.length) <= TRAFFIC_SHOWN;
  setText("all-traffic", state.showsAllTraffic ? "Show fewer" : "Show all");
}

async function updateTraffic() {
  // Each refusal would be an entry in the audit log.
  if (!state.view?.viewer.may.read_all_keys) return;
  const isNewest = takeTurn("traffic");
  const traffic = await request(`v1/traffic?separator=${encode(separator())}`, { raw: true }).catch((error) => ({ error }));
  // If the node does not answer, the lists stay, and `update` says so.
  if (!isNewest() || (traffic.error && !(traffic.error instanceof Refused))) return;
  state.traffic = traffic.error ? null : traffic;
  showTraffic();
}

// The other controls

$("restore").onclick = showCommand;
$("archive").onclick = (event) => {
  const [[from, to], { left, width }] = [restoreWindow(), $("archive").getBoundingClientRect()];
  $("moment").value = localTime(from + ((event.clientX - left) / width) * (to - from));
  showCommand();
};
$("all-bases").onclick = () => {
  state.showsAllBases = !state.showsAllBases;
  showBackups();
};
$("all-traffic").onclick = () => {
  state.showsAllTraffic = !state.showsAllTraffic;
  showTraffic();
};
const prefix = () => parseKey($("prefix").value);
$("find").onsubmit = (event) => {
  event.preventDefault();
  showFolder(prefix());
};
function listKeys() {
  $("detail").hidden = true;
  showKeys([`prefix=${encode(prefix())}&keys_only=true&limit=${KEYS_SHOWN}`]);
}
$("list-keys").onclick = listKeys;
$("next-keys").onclick = () => showKeys([...state.pages, state.nextPage]);
$("previous-keys").onclick = () => showKeys(state.pages.slice(0, -1));
$("list-changes").onclick = () => {
  $("listing").hidden = $("folder").hidden = true;
  showDetail({ bytes: prefix(), isPrefix: true });
};

// Updates

// Removes what was read as another user, or from another cluster.
function forgetCluster() {
  ["events", "backups", "keys", "detail", "traffic"].forEach(takeTurn);
  Object.assign(state, { view: null, roles: "", events: [], backups: null, points: [], traffic: null });
  document.querySelectorAll("tbody, code[id], #path, #value, #detail-title, #attention, #state, #name, #cluster").forEach((e) => e.replaceChildren());
  ["content", "sections", "offline", "next", "command", "listing", "folder", "detail", "traffic", "callers"].forEach((id) => { $(id).hidden = true; });
  $("prefix").value = $("verdict").className = "";
  setText("survival", "Asking the nodes…");
  document.body.classList.remove("stale");
  document.title = "Mainstay";
}

function showView(view, before) {
  $("verdict").hidden = $("content").hidden = $("sections").hidden = false;
  $("offline").hidden = true;
  document.body.classList.remove("stale");
  showViewer(view);
  showVerdict(view);
  showTiles(view);
  showLosses(view.loss_table);
  showNodes(view.members);
  showLinks(view);
  showCallers(view, before);
  showBackups();
  showRecoveries(view);
  showCharts();
  showControls();
}

async function update() {
  let view;
  try {
    view = await request("v1/cluster", { timeout: VIEW_TIMEOUT });
  } catch (e) {
    if (e.status === 403) lock(`The node does not show the cluster: ${e.message}.`);
    else if (!(e instanceof SignedOut)) showOffline(e);
    return;
  }
  // Another cluster may have got this address, and an administrator may have changed the role.
  const isOtherCluster = state.view?.cluster && state.view.cluster !== view.cluster;
  const isOtherViewer = state.view && JSON.stringify(state.view.viewer) !== JSON.stringify(view.viewer);
  if (isOtherCluster || isOtherViewer) forgetCluster();
  const before = state.view;
  const isFresh = !before || !$("offline").hidden;
  state.view = view;
  state.answered = Date.now();
  showView(view, before);
  const roles = view.members.map((m) => m.role).join();
  if (isFresh || roles !== state.roles) updateEvents();
  state.roles = roles;
  if (isFresh) {
    updateTrend("1h");
    updateTraffic();
  }
  if (isFresh || view.archive?.newest_base_us !== before.archive?.newest_base_us) updateBackups();
}

// These keep what they show if the node does not answer. `update` says so.
async function updateEvents() {
  const isNewest = takeTurn("events");
  const events = await request("v1/events").catch(() => null);
  if (events && isNewest() && state.view) showEvents(events, state.view);
}
const updateTrend = (since) => request(`v1/trend?since=${since}`).then(showTrend, () => {});
async function updateBackups() {
  const isNewest = takeTurn("backups");
  const backups = await request("v1/backups").catch((e) => {
    if (!(e instanceof Refused)) return state.backups;
    // The node is still listing the repository.
    return e.status === 503 && state.backups?.window_us ? { ...state.backups, isOld: true } : { error: e.message };
  });
  if (!isNewest()) return;
  state.backups = backups;
  showBackups();
}

function updateAll() {
  if (session.isLocked) return;
  // The first view asks for the rest, so that a missing token is refused only once.
  return state.view ? Promise.all([update(), updateTrend("1h"), updateEvents(), updateBackups(), updateTraffic()]) : update();
}

function repeat(work, interval) {
  const next = async () => {
    try {
      // Each request without a valid token would be an entry in the audit log.
      if (!document.hidden && !session.isLocked) await work();
    } finally {
      setTimeout(next, interval);
    }
  };
  setTimeout(next, interval);
}

showViewer();
updateAll();
repeat(update, VIEW_INTERVAL);
repeat(() => updateTrend("30s"), TREND_INTERVAL);
// The node may have copied older samples from other nodes since.
repeat(() => updateTrend("1h"), 12 * TREND_INTERVAL);
repeat(updateTraffic, VIEW_INTERVAL);
repeat(updateEvents, EVENTS_INTERVAL);
repeat(updateBackups, BACKUPS_INTERVAL);
// The node keeps failures for a while, too, so this costs no request to the repository.
repeat(() => (state.backups?.error || state.backups?.isOld) && updateBackups(), EVENTS_INTERVAL);
window.addEventListener("resize", showCharts);
document.addEventListener("visibilitychange", () => { if (!document.hidden) updateAll(); });
