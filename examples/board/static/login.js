/** Logs in with any OpenID Connect provider: the authorization code flow with PKCE (RFC 7636). */

import { clientId, issuer } from "./config.js";
import { create } from "./page.js";

const redirectUri = location.origin + location.pathname;

/** The user has to log in again. After any other error, such as a provider that is down, a retry may succeed. */
export class LoginError extends Error {}

/** Go to the provider's login page, which returns to this page with a code. */
export async function logIn() {
  const [state, verifier] = [randomString(), randomString()];
  sessionStorage.setItem("login", JSON.stringify({ state, verifier }));
  const url = new URL((await discover()).authorization_endpoint);
  url.search = new URLSearchParams({
    response_type: "code",
    client_id: clientId,
    redirect_uri: redirectUri,
    scope: "openid profile",
    state,
    code_challenge: base64url(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier))),
    code_challenge_method: "S256",
    // A provider may have no endpoint for logging out, or it may have been unreachable.
    ...(localStorage.getItem("loggedOut") && { prompt: "login" }),
  });
  location.assign(url);
}

/** Log the user out in all tabs, and end the provider's session too. */
export async function logOut() {
  const token = currentToken();
  sessionStorage.clear();
  // A message would not reach a tab that is suspended, or shows another page. So tabs compare this mark: see `currentToken`.
  localStorage.setItem(logoutKey(token), randomString());
  localStorage.setItem("loggedOut", "true");
  const { end_session_endpoint: endpoint } = await discover();
  if (!endpoint) return;
  // The ID token grants access to the board, so it must not be in the address, or in the browser's history.
  const fields = { client_id: clientId, id_token_hint: token, post_logout_redirect_uri: redirectUri };
  const inputs = Object.entries(fields).map(([name, value]) => create("input", { type: "hidden", name, value }));
  document.body.appendChild(create("form", { method: "POST", action: endpoint }, ...inputs)).submit();
}

/** If the provider has just sent the user back, exchange the code for tokens. */
export async function finishLogin() {
  const response = new URLSearchParams(location.search);
  if (!response.has("state")) return;
  const login = JSON.parse(sessionStorage.getItem("login"));
  sessionStorage.removeItem("login");
  history.replaceState(null, "", redirectUri);
  if (response.get("state") !== login?.state) throw new LoginError("This login did not start in this tab.");
  if (response.has("error")) throw new LoginError(response.get("error"));
  forgetTokens();
  await fetchTokens({ grant_type: "authorization_code", redirect_uri: redirectUri, code: response.get("code"), code_verifier: login.verifier });
  localStorage.removeItem("loggedOut");
}

/** Return the ID token of this tab, even if it has expired, or null. If its user has logged out since, forget all that the tab has stored. */
export function currentToken() {
  const token = sessionStorage.getItem("token");
  if (token && sessionStorage.getItem("lastLogout") !== lastLogout(token)) sessionStorage.clear();
  return sessionStorage.getItem("token");
}

function logoutKey(token) {
  return `logout ${claimsOf(token).sub}`;
}

function lastLogout(token) {
  return localStorage.getItem(logoutKey(token)) ?? "";
}

export function forgetTokens() {
  sessionStorage.removeItem("token");
  sessionStorage.removeItem("refreshToken");
}

/** Replace the ID token without leaving the page. */
export async function renewToken() {
  const refreshToken = sessionStorage.getItem("refreshToken");
  if (!refreshToken) throw new LoginError("The provider has issued no refresh token.");
  await fetchTokens({ grant_type: "refresh_token", refresh_token: refreshToken });
}

async function fetchTokens(grant) {
  const body = new URLSearchParams({ ...grant, client_id: clientId });
  const previous = currentToken();
  const tokens = await fetchJson((await discover()).token_endpoint, { method: "POST", body });
  if (currentToken() !== previous) throw new Error("The user has logged out during the renewal.");
  if (tokens.refresh_token) sessionStorage.setItem("refreshToken", tokens.refresh_token);
  if (!tokens.id_token) throw new LoginError("The provider has issued no ID token.");
  sessionStorage.setItem("token", tokens.id_token);
  sessionStorage.setItem("lastLogout", lastLogout(tokens.id_token));
}

/** Decode the claims of a token, for display only. raftdoc verifies the token, and decides what its user may see. */
export function claimsOf(token) {
  const payload = atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"));
  return JSON.parse(new TextDecoder().decode(Uint8Array.from(payload, (byte) => byte.charCodeAt(0))));
}

function discover() {
  return fetchJson(`${issuer.replace(/\/$/, "")}/.well-known/openid-configuration`);
}

async function fetchJson(url, options) {
  const response = await fetch(url, options);
  if (response.ok) return response.json();
  const Failure = [400, 401].includes(response.status) ? LoginError : Error;
  throw new Failure(`The provider responded with status ${response.status}: ${await response.text()}`);
}

function randomString() {
  return base64url(crypto.getRandomValues(new Uint8Array(32)));
}

function base64url(bytes) {
  return btoa(String.fromCharCode(...new Uint8Array(bytes))).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}
