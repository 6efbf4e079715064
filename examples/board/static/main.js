/** Logs the user in and connects. The page talks directly to raftdoc, which enforces the rules of `set_up.py`. */

import { showImages } from "./attachments.js";
import { nodes } from "./config.js";
import { LoginError, claimsOf, currentToken, finishLogin, forgetTokens, logIn, logOut, renewToken } from "./login.js";
import { find, setMessage, showFailure } from "./page.js";
import { watchTeams } from "./teams.js";

const RETRY_MS = 2_000;

addEventListener("unhandledrejection", (event) => {
  // The calls that were unfinished at a logout fail with this code.
  if (event.reason.code === "user_changed") event.preventDefault();
  else showFailure(event.reason);
});
addEventListener("click", () => setMessage("action", null), { capture: true });
find("#log-in").onclick = () => logIn().catch((error) => showFailure(error, "The login service cannot be reached. Please try again."));

await finishLogin().catch((error) => showFailure(error, "The login has failed. Please try again."));
if (currentToken()) start(await importClient(), claimsOf(currentToken()));
else find("#welcome").hidden = false;

/** Every node serves the client. With a bundler, write `import { Client } from "raftdoc"` instead. */
async function importClient() {
  // An import from a frozen node neither succeeds nor fails.
  const timer = setTimeout(() => setMessage("connection", "The board cannot be reached. Trying again…"), RETRY_MS);
  for (let attempt = 0; ; attempt++) {
    try {
      // A browser remembers a failed import, so each attempt needs another URL.
      const { Client } = await Promise.any(nodes.map((node) => import(`${node}/ui/raftdoc.js#${attempt}`)));
      clearTimeout(timer);
      setMessage("connection", null);
      return Client;
    } catch {
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}

function start(Client, claims) {
  // raftdoc puts the name of the issuer, from `set_up.py`, before the provider's id of the user.
  const user = { id: `board:${claims.sub}`, name: claims.name ?? claims.sub };
  // The draft and the chosen team outlast an expired login, but only for the same user.
  if (sessionStorage.getItem("user") !== user.id) for (const key of ["draft", "team"]) sessionStorage.removeItem(key);
  sessionStorage.setItem("user", user.id);
  const client = new Client(nodes, { token: provideToken, writeStore: "board", onPendingWrites: showStatus, onWriteError: (error) => showFailure(error) });
  const database = client.database("board");
  let isConnected = null;
  const stopTeams = watchTeams(database, user, (isCurrent) => {
    isConnected = isCurrent;
    showStatus();
    if (isCurrent) showImages(database, document);
  });
  find("#user").textContent = `${user.name} (${claims.sub})`;
  find("#app").hidden = false;

  const logouts = new BroadcastChannel("logouts");
  logouts.onmessage = ({ data }) => {
    if (data !== user.id) return;
    sessionStorage.clear();
    stop();
  };
  find("#log-out").onclick = () => {
    if (client.pendingWrites && !confirm("Some changes are not saved yet. They stay on this device until you log in again. Log out?")) return;
    logOut().catch((error) => showFailure(error, "You have left the board, but are still logged in at the login service."));
    logouts.postMessage(user.id);
    stop();
  };

  /** Requests and live queries wait for this function. If it throws, the client calls it again later. */
  async function provideToken({ rejection }) {
    try {
      if (rejection && currentToken()) await renewToken();
    } catch (error) {
      if (!(error instanceof LoginError)) throw error;
      forgetTokens();
      stop();
      showFailure(error, "Your login has expired. Please log in again.");
    }
    return currentToken();
  }

  function showStatus() {
    if (isConnected === null) return;
    const unsaved = client.pendingWrites ? `, ${client.pendingWrites} unsaved` : "";
    find("#status").textContent = (isConnected ? "Live" : "Offline") + unsaved;
    find("#status").classList.toggle("live", isConnected);
    setMessage("connection", !isConnected && "There is no connection. Your changes will be saved when it returns.");
  }

  /** End the user's requests, and take their data off the page. The next login loads the page again. */
  function stop() {
    logouts.close();
    stopTeams();
    client.userChanged();
    isConnected = null;
    setMessage("connection", null);
    setMessage("action", null);
    find("#app").remove();
    find("#welcome").hidden = false;
  }
}
