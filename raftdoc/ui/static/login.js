/** Logging in and out. The session is a cookie that scripts cannot read. */

import * as api from "./core/api.js";
import * as store from "./core/store.js";
import { h } from "./core/dom.js";
import { openDialog, problemBox } from "./widgets/dialog.js";

/**
 * @param {string} user
 * @param {string} password
 */
export async function logIn(user, password) {
  const bytes = new TextEncoder().encode(`${user}:${password}`);
  const basic = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  await api.send("POST", "/v1/login", { headers: { Authorization: `Basic ${basic}` }, noLogin: true });
  store.set({ me: await api.get("/v1/me", { noLogin: true }) });
}

export async function logOut() {
  await api.send("POST", "/v1/logout", { noLogin: true });
  sessionStorage.clear();
  location.reload();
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

/** Prompt for a login in a dialog after the session has expired, so that input on the page is preserved. */
export function promptForLogin() {
  pendingLogin ??= new Promise((/** @type {(value: void) => void} */ resolve, reject) => {
    let isDone = false;
    const finish = () => {
      isDone = true;
      dialog.close();
    };
    const dialog = openDialog("Your session has ended", loginForm(finish), {
      onclose: () => {
        pendingLogin = null;
        if (isDone) resolve();
        else reject(new Error("You are not logged in."));
      },
    });
  });
  return pendingLogin;
}
