// The history of keys, and the commands that undo changes.
// @ts-nocheck: this file has no type annotations.

// The lengths of the list. The last one is the most that /v1/history returns.
const CHANGES_SHOWN = [50, 250, 1000];

const isAllKeys = (keys) => keys.isPrefix && !keys.bytes.length;

// Returns the arguments that select a key or a prefix. They must end a command, because a key may need `--`.
function keyArguments({ bytes, isPrefix }) {
  const text = textOf(bytes);
  // Other characters may not survive a clipboard and a terminal, and shells disagree about a quoted backslash.
  const isPlain = text !== null && /^[\p{L}\p{N}\p{P}\p{S} ]*$/u.test(text) && !text.includes("\\");
  if (!isPlain) return ["--hex", `${isPrefix ? "--prefix=" : ""}${Array.from(bytes, hex).join("")}`];
  if (isPrefix) return [`--prefix=${quote(text)}`];
  return text.startsWith("-") ? ["--", quote(text)] : [quote(text)];
}

// Shows a command in the element `${id}-text`, and what its shell needs in `${id}-needs`.
function offer(id, name, words, readsArchive) {
  setText(`${id}-text`, ["mainstay", name, endpoints(), ...words].join(" "));
  setMessage(`${id}-needs`, `${clusterNeeds()} ${readsArchive ? REPOSITORY_NEEDS : ""}`.trim());
  $(id).hidden = false;
}

// Whether the cluster still has the values from just before a change.
const isInWindow = (change, list) => list.completeSince === null || change.time_us > list.completeSince;

function canUndo(change, list) {
  const hasOldValues = isInWindow(change, list) || Boolean(state.view.repository);
  return hasOldValues && change.lsn > 1 && Number.isSafeInteger(change.lsn);
}

function describeWrite(keys, lsn) {
  if (isAllKeys(keys)) {
    return `This command reverts the whole write at LSN ${lsn}: every key that it has changed, even one that this list does not show. ` +
      "Later writes stay.";
  }
  const which = keys.isPrefix ? "the keys with this prefix" : "this key";
  return `This command reverts what the write at LSN ${lsn} did to ${which}. Later writes stay. ` +
    `Without the ${keys.isPrefix ? "prefix" : "key"}, it reverts the whole write, including keys that this list does not show.`;
}

function describeRange(keys, first, last) {
  const which = isAllKeys(keys) ? "every key in the whole database" : keys.isPrefix ? "all keys with this prefix" : "this key";
  return `This command reverts all changes from LSN ${first} to LSN ${last}, good ones too, for ${which}. ` +
    `A key that a client has put or deleted after LSN ${last} stays as it is.`;
}

// Offers the command that reverts the changes from one to another. If both belong to the same write, that is `undo --write`.
function showUndo(list, one, other) {
  const { keys } = list;
  const [first, last] = [one, other].sort((a, b) => a.lsn - b.lsn);
  const isRange = first.lsn < last.lsn;
  const moments = isRange ? ["--to", first.lsn - 1, "--until", last.lsn] : ["--write", first.lsn];
  const allKeys = isRange ? ["--all"] : [];
  const readsArchive = !isInWindow(first, list);
  offer("undo", "undo", [...moments, ...(isAllKeys(keys) ? allKeys : keyArguments(keys))], readsArchive);
  const effect = isRange ? describeRange(keys, first.lsn, last.lsn) : describeWrite(keys, first.lsn);
  const source = readsArchive ? " The old values come from the repository." : "";
  setText("undo-note", `${effect}${source} It shows the changes, and asks before it writes.`);
  $("undo-note").className = isRange && isAllKeys(keys) ? "bad-text" : "quiet";
  list.chosen = { first, last, start: one };
  markChosen(list);
  $("undo").scrollIntoView({ block: "nearest" });
}

// Highlights the chosen changes, and lets each other write end a range.
function markChosen({ changes, chosen }) {
  [...$("history").tBodies[0].rows].forEach((tr, i) => {
    const { lsn } = changes[i];
    tr.className = chosen && lsn >= chosen.first.lsn && lsn <= chosen.last.lsn ? "chosen" : "";
    tr.querySelector(".range")?.toggleAttribute("hidden", !chosen || lsn === chosen.start.lsn);
  });
}

function changeRow(list, change) {
  const what = cell(list.keys.isPrefix ? keyButton(bytesOf(change, "key")) : "");
  if (change.change === "delete") {
    what.append(element("span", "deleted", "bad-text"));
  } else {
    const value = bytesOf(change, "value");
    what.append(value.length ? element("span", valueText(value, { isCut: value.length < change.value_bytes }), "bytes") : element("span", "empty value", "quiet"));
  }
  const actions = element("td");
  if (canUndo(change, list)) {
    actions.append(button("Undo", "link write", () => showUndo(list, change, change)),
      button("Range to here", "link range", () => showUndo(list, list.chosen.start, change)));
  }
  return row(cell(change.time_us ? time(change.time_us) : "earlier"), cell(`${change.lsn}`, "number"), what, actions);
}

// Says how to reach the changes that the list cannot show.
function showOlder({ keys, changes, completeSince }, hasMore) {
  const hasArchive = Boolean(state.view.repository);
  const notes = changes.length ? [] : ["No changes were found."];
  if (hasMore) notes.push(`These are the newest ${count(changes.length, "change")}.`);
  if (completeSince) notes.push(`Changes before ${time(completeSince)} may be missing${hasArchive ? "" : ", and no repository has them"}.`);
  const readsArchive = hasArchive && Boolean(completeSince);
  if (readsArchive || hasMore) {
    notes.push(`This command lists ${readsArchive ? "older changes, from the repository" : "more of them"}.`,
      "With `--summary`, it counts them over time, and names the largest writes.");
    offer("older", "history", ["--since 3d --limit 10000", ...keyArguments(keys)], readsArchive);
  }
  setMessage("history-note", notes.join(" "));
}

// Lists the newest changes. `chosen` is the selection in a shorter list, which stays.
async function showHistory(keys, isNewest, limit = CHANGES_SHOWN[0], chosen = () => null) {
  const query = `${keys.isPrefix ? "prefix" : "key"}=${encode(keys.bytes)}&limit=${limit}`;
  const found = await request(`v1/history?${query}`, { raw: true }).catch((error) => ({ error }));
  if (!isNewest()) return;
  $("more-changes").disabled = false;
  $("older").hidden = true;
  if (found.error) return setMessage("history-note", `The history cannot be read: ${why(found.error)}`);
  const list = { keys, changes: found.changes, completeSince: found.complete_since_us, chosen: chosen() };
  $("history").tBodies[0].replaceChildren(...list.changes.map((change) => changeRow(list, change)));
  $("history").hidden = !list.changes.length;
  markChosen(list);
  const nextLimit = found.more && CHANGES_SHOWN.find((n) => n > limit);
  $("more-changes").hidden = !nextLimit;
  $("more-changes").onclick = () => {
    $("more-changes").disabled = true;
    showHistory(keys, isNewest, nextLimit, () => list.chosen);
  };
  showOlder(list, found.more);
}
