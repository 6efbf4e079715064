/** Logs in with any OpenID Connect provider: the authorization code flow with PKCE (RFC 7636). */

import { clientId, issuer } from "./config.js";

const redirectUri = location.origin + location.pathname;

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
  });
  location.assign(url);
}

export function logOut() {
  sessionStorage.clear();
  location.reload();
}

/** Return the ID token of this tab, or null. If the provider has just sent the user back, exchange the code for it first. */
export async function currentToken() {
  const response = new URLSearchParams(location.search);
  if (response.has("state")) {
    const login = JSON.parse(sessionStorage.getItem("login"));
    sessionStorage.removeItem("login");
    history.replaceState(null, "", redirectUri);
    if (response.get("state") !== login?.state) throw new Error("This login did not start in this tab.");
    if (response.has("error")) throw new Error(`The login failed: ${response.get("error")}`);
    await fetchTokens({ grant_type: "authorization_code", redirect_uri: redirectUri, code: response.get("code"), code_verifier: login.verifier });
  }
  return sessionStorage.getItem("token");
}

/** Replace the ID token without leaving the page. Throw if the user has to log in again. */
export async function renewToken() {
  const refreshToken = sessionStorage.getItem("refreshToken");
  sessionStorage.removeItem("token");
  if (!refreshToken) throw new Error("The provider has issued no refresh token.");
  await fetchTokens({ grant_type: "refresh_token", refresh_token: refreshToken });
}

async function fetchTokens(grant) {
  const body = new URLSearchParams({ ...grant, client_id: clientId });
  const tokens = await fetchJson((await discover()).token_endpoint, { method: "POST", body });
  if (tokens.refresh_token) sessionStorage.setItem("refreshToken", tokens.refresh_token);
  if (!tokens.id_token) throw new Error("The provider has issued no ID token.");
  sessionStorage.setItem("token", tokens.id_token);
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
  if (!response.ok) throw new Error(`The provider responded with status ${response.status}: ${await response.text()}`);
  return response.json();
}

function randomString() {
  return base64url(crypto.getRandomValues(new Uint8Array(32)));
}

function base64url(bytes) {
  return btoa(String.fromCharCode(...new Uint8Array(bytes))).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}
