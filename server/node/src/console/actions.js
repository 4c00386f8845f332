// The buttons that change the cluster, the messages about their results, and which buttons a user can press now.

const RESULT_SHOWN_MS = 10000;

/**
 * The right that each control needs.
 * @type {Record<string, keyof Viewer["may"]>}
 */
const RIGHTS = {
  target: "switch_over", switch: "switch_over", backup: "back_up",
  prefix: "read_keys", separator: "read_keys", browse: "read_keys", "list-keys": "read_keys", "list-changes": "read_keys",
};

/**
 * The IDs of the buttons whose request has no response yet.
 * @type {Set<string>}
 */
const pending = new Set();

/** Disables the controls that the role may not use, and those whose work is still running. */
function showControls() {
  const view = /** @type {{ viewer: Viewer, members: { id: number, is_backing_up: boolean | null }[] } | null} */ (state.view);
  if (!view) return;
  const nodes = view.members.filter((member) => member.is_backing_up).map((member) => `node ${member.id}`);
  // The view is up to three seconds old, and a node of an older release does not report its backups.
  const isBackingUp = nodes.length > 0 || pending.has("backup");
  setText("backup-running", isBackingUp ? `A backup is running${nodes.length ? ` on ${nodes.join(" and ")}` : ""}…` : "");
  for (const [id, right] of Object.entries(RIGHTS)) {
    const isAllowed = view.viewer.may[right];
    const isBusy = id === "backup" ? isBackingUp : pending.has(id);
    $(id).toggleAttribute("disabled", !isAllowed || isBusy);
    $(id).title = isAllowed ? "" : `The role ${view.viewer.role} does not allow this.`;
  }
}

let hiding = 0;

/** @param {string} text */
function tell(text) {
  setMessage("result", text);
  $("result").hidden = false;
  clearTimeout(hiding);
  hiding = setTimeout(() => { $("result").hidden = true; }, RESULT_SHOWN_MS);
}

/**
 * @param {string} question
 * @param {string} yes
 * @returns {Promise<boolean>}
 */
function ask(question, yes) {
  const dialog = /** @type {HTMLDialogElement} */ ($("confirm"));
  $("question").textContent = question;
  $("yes").textContent = yes;
  dialog.showModal();
  return new Promise((resolve) => {
    $("yes").onclick = () => { resolve(true); dialog.close(); };
    $("no").onclick = () => dialog.close();
    dialog.onclose = () => resolve(false);
  });
}

/** @param {unknown} error */
function describeFailure(error) {
  const look = "Look at the events before you try again.";
  if (error instanceof Unknown || error instanceof SignedOut) return `It is not known whether this was done: ${error.message}. ${look}`;
  return error instanceof Refused ? `Not done: ${error.message}` : `The node did not answer. ${look}`;
}

/**
 * Sends the request of a button, and blocks the button until the response arrives.
 * @param {string} id
 * @param {string} path
 * @param {(response: any) => string} describe
 */
async function act(id, path, describe) {
  pending.add(id);
  showControls();
  tell(await request(path, { method: "POST" }).then(describe, describeFailure));
  pending.delete(id);
  showControls();
  await updateAll();
}

$("switch").onclick = async () => {
  const id = /** @type {HTMLSelectElement} */ ($("target")).value;
  if (await ask(`Node ${id} becomes the primary. No write is lost, and writes wait for a moment.`, "Switch over")) {
    tell("Switching over…");
    await act("switch", `v1/switchover?to=${id}`, (r) => `Node ${r.primary} is the primary now.`);
  }
};
$("backup").onclick = () => act("backup", "v1/backups", (r) => `The backup contains all writes up to LSN ${r.lsn}.`);
