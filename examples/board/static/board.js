/**
 * The task board. It talks directly to raftdoc, which enforces the rights that `set_up.py` has defined.
 *
 * A click only writes. The page changes when a live query reports the write, in the same way as for anybody else's.
 * Users' text is only ever assigned to `textContent` and `alt`, so it cannot become markup.
 */

import { nodes } from "./config.js";
import { claimsOf, currentToken, logIn, logOut, renewToken } from "./login.js";

/** The button of a card in each column, and the column that it moves the card to. */
const STEPS = { todo: ["Start", "doing"], doing: ["Finish", "done"], done: ["Reopen", "todo"] };
const CARDS_MAX = 50;

const find = (selector, parent = document) => parent.querySelector(selector);
const showError = (error) => (find("#error").textContent = error.message);
addEventListener("error", showError);
addEventListener("unhandledrejection", (event) => showError(event.reason));
addEventListener("click", () => (find("#error").textContent = ""));
find("#log-in").onclick = logIn;
find("#log-out").onclick = logOut;

// Every node serves the client. With a bundler, write `import { Client } from "raftdoc"` instead.
const { Client } = await Promise.any(nodes.map((node) => import(`${node}/ui/raftdoc.js`)));
const token = await currentToken().catch((error) => void showError(error));
const user = token && claimsOf(token);
const database = new Client(nodes, { token: provideToken }).database("board");
const tasks = database.collection("tasks");
/** An unchanged task is the same object in the next result, so it keeps its card. */
const cards = new WeakMap();
let liveQueries = [];

if (user) showBoard();
else showWelcome();

/** Requests and live queries wait for this function, and then continue with the new token. */
async function provideToken({ rejection }) {
  try {
    if (rejection) await renewToken();
  } catch (cause) {
    // The client calls this function again if the provider was only unreachable.
    if (cause instanceof TypeError) throw cause;
    const error = Object.assign(new Error(`Please log in again. ${cause.message}`, { cause }), { retryable: false });
    showWelcome();
    showError(error);
    throw error;
  }
  return currentToken();
}

function showWelcome() {
  for (const live of liveQueries) live.close();
  find("#app").hidden = true;
  find("#welcome").hidden = false;
}

function showBoard() {
  const team = find("#team");
  find("#app").hidden = false;
  find("#user").textContent = user.name ?? user.sub;
  if (!user.teams?.length) throw new Error("You are not in any team yet.");
  team.append(...user.teams.map((name) => new Option(name, name)));

  // The draft survives a reload and a new login. It has its own id, so submitting it again cannot create a second task.
  const input = find("#add input");
  let draft = JSON.parse(sessionStorage.getItem("draft"));
  const saveDraft = () => {
    draft = { _id: crypto.randomUUID(), team: team.value, title: input.value };
    sessionStorage.setItem("draft", JSON.stringify(draft));
  };
  input.value = draft?.title ?? "";
  if (user.teams.includes(draft?.team)) team.value = draft.team;
  else saveDraft();
  input.oninput = saveDraft;
  team.onchange = () => {
    saveDraft();
    watchTeam(team.value);
  };
  watchTeam(team.value);

  find("#add").onsubmit = async (event) => {
    event.preventDefault();
    if (input.readOnly) return;
    input.readOnly = true;
    try {
      await tasks.insert({ ...draft, status: "todo", attachments: [], movedAt: new Date() });
    } catch (error) {
      if (error.code !== "duplicate_key") throw error;
    } finally {
      input.readOnly = false;
    }
    input.value = "";
    saveDraft();
  };
}

/** Keep the columns and their counts current. The four queries change together, so a card is never in two columns. */
function watchTeam(team) {
  for (const live of liveQueries) live.close();
  // During an outage, the previous team's cards would stay under the new team's name.
  for (const shown of document.querySelectorAll(".columns ul, .count")) shown.replaceChildren();
  liveQueries = Object.keys(STEPS).map((status) => {
    const query = { filter: { team, status }, sort: { movedAt: -1 }, limit: CARDS_MAX };
    return tasks.live(query, (found) => find(`#${status} ul`).replaceChildren(...found.map(cardOf)), { onError: showError });
  });
  const pipeline = [{ $match: { team } }, { $group: { _id: "$status", count: { $sum: 1 } } }];
  liveQueries.push(tasks.live({ pipeline }, showCounts, { onError: showError, onStatus: showStatus }));
}

function showCounts(groups) {
  for (const status of Object.keys(STEPS)) find(`#${status} .count`).textContent = groups.find(({ _id }) => _id === status)?.count ?? 0;
}

function showStatus(isCurrent) {
  find("#status").textContent = isCurrent ? "Live" : "Reconnecting…";
  find("#status").classList.toggle("live", isCurrent);
}

function cardOf(task) {
  if (!cards.has(task)) cards.set(task, createCard(task));
  return cards.get(task);
}

function createCard(task) {
  const card = find("#card").content.firstElementChild.cloneNode(true);
  const [label, status] = STEPS[task.status];
  const chooser = find("input", card);
  find("h3", card).textContent = task.title;
  find(".assignee", card).textContent = task.assignee ?? "";
  find(".attachments", card).append(...task.attachments.map(createAttachment));
  find(".advance", card).textContent = label;
  find(".advance", card).onclick = () => move(task, status);
  find(".attach", card).onclick = () => chooser.click();
  chooser.onchange = () => attach(task, chooser.files[0]);
  find(".delete", card).onclick = async () => {
    await tasks.delete(task._id);
    await Promise.all(task.attachments.map(({ file }) => database.deleteFile(file)));
  };
  return card;
}

/** Whoever starts a task is assigned to it. If two users click at the same time, the filter matches only for the first. */
function move(task, status) {
  const assignment = { todo: { assignee: null }, doing: { assignee: user.name ?? user.sub } }[status];
  return tasks.updateOne({ _id: task._id, status: task.status }, { $set: { status, movedAt: new Date(), ...assignment } });
}

async function attach(task, content) {
  // The folder of a file decides who may read it.
  const { name: file, content_type: type } = await database.upload(`${task.team}/${crypto.randomUUID()}/${content.name}`, content);
  await tasks.update(task._id, { $push: { attachments: { file, name: content.name, type } } });
}

/** An `<img>` or a new tab cannot send a token, so both use a signed URL. */
function createAttachment({ file, name, type }) {
  const button = document.createElement("button");
  button.onclick = async () => open((await database.signUrl(file)).url, "_blank", "noopener");
  if (type.startsWith("image/")) {
    const image = button.appendChild(new Image());
    image.alt = name;
    database.signUrl(file).then(({ url }) => (image.src = url));
  } else {
    button.textContent = name;
  }
  return button;
}
