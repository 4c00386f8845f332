// Lists the events of all nodes, and says whose events are missing.

const EVENTS_SHOWN = 100;
const EVENTS_AGE_US = 24 * 3600e6;
const LEVEL_CLASSES = { info: "", warning: "warning-text", error: "bad-text" };

/** @typedef {{ time_us: number, nodes: number[], event: string, level: keyof typeof LEVEL_CLASSES, text: string }} ClusterEvent */

/** @param {ClusterEvent} event */
function eventRow(event) {
  const when = Object.assign(cell(time(event.time_us)), { title: new Date(event.time_us / 1000).toISOString() });
  const what = messageElement("td", event.text, LEVEL_CLASSES[event.level]);
  return identified(`${event.time_us} ${event.event}`, row(when, cell(event.nodes.join(", "), "quiet"), what));
}

/**
 * Shows the response of /v1/events. Each node stores only its own events, so the page keeps those of a node that has fallen silent.
 * @param {{ events: ClusterEvent[], missing: string[], last_failover: Tile }} response
 * @param {{ time_us: number, members: { id: number, addr: string }[] }} view
 */
function showEvents({ events, missing, last_failover: lastFailover }, view) {
  const idOf = (/** @type {string} */ addr) => view.members.find((member) => member.addr === addr)?.id;
  const silent = missing.map(idOf);
  /** @type {ClusterEvent[]} */
  const before = state.events;
  const kept = before.filter((e) => e.nodes.every((id) => silent.includes(id)) && e.time_us > view.time_us - EVENTS_AGE_US);
  const all = [...kept, ...events].sort((a, b) => a.time_us - b.time_us);
  Object.assign(state, { events: all });
  setRows("events", all.slice(-EVENTS_SHOWN).reverse().map(eventRow));
  $("no-events").hidden = all.length > 0 || missing.length > 0;

  const names = missing.map((addr) => (idOf(addr) ? `node ${idOf(addr)} (${addr})` : addr)).join(" and ");
  const reason = missing.length > 1 ? "they do not answer" : "it does not answer";
  setText("events-note", missing.length ? `Events of ${names} may be missing, because ${reason}.` : "");
  showTile("failover", lastFailover);
}
