/** Logs the user in and connects. The page talks directly to raftdoc, which enforces the rules of `set_up.py`. */

import { showImages } from "./attachments.js";
import { nodes } from "./config.js";
import { reportFailure, setPendingWrites } from "./edits.js";
import { LoginError, claimsOf, currentToken, finishLogin, forgetTokens, logIn, logOut, renewToken } from "./login.js";
import { find, setMessage, showFailure, showNotices } from "./page.js";
// A copy of a node's `/ui/raftdoc.js`, so that the page starts while the nodes are down. With a bundler, import "raftdoc" instead.
import { Client } from "./raftdoc.js";
import { registerUser, watchTeams } from "./teams.js";

addEventListener("unhandledrejection", (event) => {
  // The calls that were unfinished at a logout fail with this code.
  if (event.reason.code === "user_changed") event.preventDefault();
  else showFailure(event.reason);
});
addEventListener("click", () => setMessage("action", null), { capture: true });
find("#log-in").onclick = () => logIn().catch((error) => showFailure(error, "The login service cannot be reached. Please try again."));

await finishLogin().catch((error) => showFailure(error, "The login has failed. Please try again."));
if (currentToken()) start(claimsOf(currentToken()));
else find("#welcome").hidden = false;

function start(claims) {
  // raftdoc puts the name of the issuer, from `set_up.py`, before the provider's id of the user.
  const user = { id: `board:${claims.sub}`, name: claims.name ?? claims.sub };
  // The draft, the notices and the chosen team outlast an expired login, but only for the same user.
  const isUserData = (key) => ["draft", "notices", "team"].includes(key) || key.startsWith("result ");
  if (sessionStorage.getItem("user") !== user.id) for (const key of Object.keys(sessionStorage).filter(isUserData)) sessionStorage.removeItem(key);
  sessionStorage.setItem("user", user.id);
  const client = new Client(nodes, { token: provideToken, writeStore: "board", onPendingWrites: showStatus, onWriteError: reportFailure });
  const database = client.database("board");
  const running = new AbortController();
  let isConnected = null;
  const stopTeams = watchTeams(database, user, (isCurrent) => {
    isConnected = isCurrent;
    showStatus();
    if (!isCurrent) return;
    showImages(database, document);
    registerUser(database, user).catch(console.error);
  });
  showNotices();
  find("#user").textContent = `${user.name} (${claims.sub})`;
  find("#app").hidden = false;

  // A page that is suspended, or in the browser's history, gets no `storage` event.
  for (const name of ["storage", "pageshow", "visibilitychange"]) addEventListener(name, checkLogin, { signal: running.signal });
  find("#log-out").onclick = () => {
    if (client.pendingWrites && !confirm("Some changes are not saved yet. They stay on this device until you log in again. Log out?")) return;
    if (currentToken()) logOut().catch((error) => showFailure(error, "You have left the board, but are still logged in at the login service."));
    stop();
  };

  /** Stop if the user has logged out. While this page was in the history, another user may even have logged in in this tab. */
  function checkLogin() {
    const token = currentToken();
    if (!token || claimsOf(token).sub !== claims.sub) stop();
  }

  /** Requests and live queries wait for this function. If it throws, the client calls it again later. */
  async function provideToken({ rejection }) {
    try {
      if (rejection && currentToken() && !running.signal.aborted) await renewToken();
    } catch (error) {
      if (!(error instanceof LoginError)) throw error;
      forgetTokens();
      stop();
      showFailure(error, "Your login has expired. Please log in again.");
    }
    return running.signal.aborted ? null : currentToken();
  }

  function showStatus() {
    if (running.signal.aborted) return;
    setPendingWrites(client.listPendingWrites());
    const unsaved = client.pendingWrites ? `, ${client.pendingWrites} unsaved` : "";
    find("#status").textContent = { true: "Live", false: "Offline", null: "Connecting" }[isConnected] + unsaved;
    find("#status").classList.toggle("live", isConnected === true);
    setMessage("connection", isConnected === false && "There is no connection. Your changes will be saved when it returns.");
  }

  /** End the user's requests, and take their data off the page. The next login loads the page again. */
  function stop() {
    if (running.signal.aborted) return;
    running.abort();
    stopTeams();
    client.userChanged();
    setMessage("connection", null);
    setMessage("action", null);
    find("#app").remove();
    find("#welcome").hidden = false;
  }
}
