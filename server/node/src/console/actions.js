// The buttons that change the cluster, and the messages about their results.

let hiding;
function tell(text) {
  setMessage("result", text);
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

async function act(trigger, path, started, done) {
  trigger.disabled = true;
  tell(started);
  try {
    tell(done(await request(path, { method: "POST" })));
  } catch (e) {
    const look = "Look at the events before you try again.";
    if (e instanceof Unknown) tell(`It is not known whether this was done: ${e.message}. ${look}`);
    else tell(e instanceof Refused ? `Not done: ${e.message}` : `The node did not answer. ${look}`);
  }
  trigger.disabled = false;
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
