// Lists the events of all nodes.

function showEvents({ events }) {
  state.events = events;
  const failover = events.findLast((e) => e.event === "took_over");
  $("failover").textContent = failover ? `≤ ${duration(failover.interrupted_ms)}` : "–";
  $("failover-when").textContent = failover ? `without writes, ${ago(failover.time_us)}` : "none measured";
  $("no-events").hidden = events.length > 0;
  setRows("events", events.slice(-EVENTS_SHOWN).reverse().map((e) => {
    const when = Object.assign(cell(time(e.time_us)), { title: new Date(e.time_us / 1000).toISOString() });
    return row(when, cell(e.nodes.join(", "), "quiet"), messageElement("td", e.text, { warning: "warning-text", error: "bad-text" }[e.level]));
  }));
}
