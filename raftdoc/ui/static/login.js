/**
 * Logging in and out. The session is a cookie that scripts cannot read.
 *
 * A loaded page serves one user. When another one logs in, it reloads, which discards all that the previous user has seen,
 * typed or left waiting to be sent.
 */

import * as api from "./core/api.js";
import * as store from "./core/store.js";
import { h } from "./core/dom.js";
import { setUnsavedCheck, unsavedWarning } from "./core/router.js";
import { confirm, openDialog, problemBox } from "./widgets/dialog.js";

/**
 * @param {string} user
 * @param {string} password
 */
async function logIn(user, password) {
  const bytes = new TextEncoder().encode(`${user}:${password}`);
  const basic = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  await api.send("POST", "/v1/login", { headers: { Authorization: `Basic ${basic}` }, noLogin: true });
  await refreshUser({ noLogin: true });
}

/** Find out whose session the cookie holds. Another tab can replace it at any time. @param {api.Options} [options] */
export async function refreshUser(options) {
  const me = await api.get("/v1/me", options);
  const previous = store.get().me?.user;
  if (previous && previous !== me.user) await restart();
  if (localStorage.getItem(store.OWNER_KEY) !== String(me.user)) store.clearStorage();
  localStorage.setItem(store.OWNER_KEY, String(me.user));
  store.set({ me });
}

export async function logOut() {
  const warning = unsavedWarning();
  if (warning && !(await confirm({ title: warning.title, text: h("p", null, warning.text), action: "Log out" }))) return;
  await api.send("POST", "/v1/logout", { noLogin: true });
  await restart();
}

/** Reload at the start page. The promise never settles, so that no waiting request is resent as the next user. */
function restart() {
  setUnsavedCheck(null);
  store.clearStorage();
  document.body.replaceChildren();
  history.replaceState(null, "", location.pathname);
  location.reload();
  return new Promise(() => {});
}

/** @param {() => void} done */
function loginForm(done) {
  const user = h("input", { id: "login-user", name: "username", autocomplete: "username", required: true, autofocus: true, autocapitalize: "none", spellcheck: "false" });
  const password = h("input", { id: "login-password", name: "password", type: "password", autocomplete: "current-password", required: true });
  const errorBox = h("div", { role: "alert" });
  const button = h("button", { class: "main" }, "Log in");
  user.value = store.get().me?.user ?? "";
  return h(
    "form",
    {
      class: "login",
      onsubmit: async (/** @type {SubmitEvent} */ event) => {
        event.preventDefault();
        button.disabled = true;
        errorBox.replaceChildren();
        try {
          await logIn(user.value, password.value);
          done();
        } catch (error) {
          errorBox.replaceChildren(problemBox(toLoginError(error)));
          password.select();
        } finally {
          button.disabled = false;
        }
      },
    },
    h("label", { class: "field", for: user.id }, "User", user),
    h("label", { class: "field", for: password.id }, "Password", password),
    errorBox,
    button,
  );
}

/** Translate a login error into a message that the user can act on. @param {unknown} error */
function toLoginError(error) {
  if (!(error instanceof api.Problem)) return error;
  if (error.status === 401) return new Error("User and password do not match.");
  if (error.status === 429) return new Error(`Too many logins failed. Try again in ${Math.max(1, Math.round(error.retryAfterMs / 1000))} seconds.`);
  return error;
}

/** Show the login instead of the page, until it succeeds. @param {HTMLElement} frame */
export function loginPage(frame) {
  return new Promise((resolve) => {
    frame.replaceChildren(h("main", { class: "alone" }, h("h1", null, "raftdoc"), loginForm(() => resolve(undefined))));
    document.getElementById("login-user")?.focus();
  });
}

/** @type {Promise<void> | null} */
let pendingLogin = null;

/** Prompt for a login after the session has ended, or the first user was created. The page is hidden meanwhile, and keeps its input for the same user. */
export function promptForLogin() {
  pendingLogin ??= new Promise((/** @type {(value: void) => void} */ resolve) => {
    /** @type {HTMLDialogElement} */
    let dialog;
    const form = loginForm(() => {
      pendingLogin = null;
      dialog.close();
    });
    // If the cluster was open until now, the user had no session that could have ended.
    const title = store.get().me?.locked === false ? "The cluster is locked now" : "Your session has ended";
    const open = () => {
      dialog = openDialog(title, form, { onclose: () => (pendingLogin ? open() : resolve()) });
      dialog.classList.add("session-ended");
    };
    open();
  });
  return pendingLogin;
}
