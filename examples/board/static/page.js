/** Elements and messages. Users' text only ever becomes a text node or an attribute, so it cannot become markup. */

import { parse, stringify } from "./raftdoc.js";

/** The limit of the schemas in `set_up.py`. */
export const TEXT_LENGTH_MAX = 200;
/** The client's own messages are for developers, and go to the console. */
const EXPLANATIONS = {
  access_denied: "You are not allowed to do that. You may have been removed from the team.",
  document_not_found: "Someone has deleted that in the meantime.",
  duplicate_key: "That user is already invited.",
  key_expired: "A change has waited too long for a connection. Please check whether it was saved.",
  transaction_conflict: "Someone else has changed or deleted that task in the meantime.",
};
const messages = new Map();
/** For each list, its elements by the JSON of their items. */
const lists = new WeakMap();

export const find = (selector, parent = document) => parent.querySelector(selector);
export const copyTemplate = (selector) => find(selector).content.firstElementChild.cloneNode(true);

export function create(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

/** Show an element for each item. An unchanged item keeps its element, which stays in place, so a click on it is not lost. */
export function showList(parent, items, createElement) {
  const previous = lists.get(parent);
  const elements = new Map(items.map((item) => [JSON.stringify(item), previous?.get(JSON.stringify(item)) ?? createElement(item)]));
  lists.set(parent, elements);
  const wanted = new Set(elements.values());
  for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();
  [...wanted].forEach((element, at) => parent.children[at] !== element && parent.insertBefore(element, parent.children[at] ?? null));
}

/** Call `draw`. If that moves or replaces the focused element, focus the one that now has its id. */
export function keepFocus(draw) {
  const { id } = document.activeElement;
  draw();
  if (document.activeElement === document.body) document.getElementById(id)?.focus({ preventScroll: true });
}

/** Show the message about a cause, or remove it if there is no text. The cause "action" lasts until the next click. */
export function setMessage(cause, text) {
  if (text) messages.set(cause, text);
  else if (!messages.delete(cause)) return;
  find("#messages").replaceChildren(...[...new Set(messages.values())].map((each) => create("p", {}, each)));
}

export function explain(error) {
  return EXPLANATIONS[error.code] ?? "That did not work. Please try again.";
}

export function showFailure(error, text = explain(error)) {
  console.error(error);
  setMessage("action", text);
}

/** Show a text until the user dismisses it, also after a reload. It may hold the only copy of what the user has typed. */
export function addNotice(text) {
  showNotices([...readNotices(), { id: crypto.randomUUID(), text }]);
}

function readNotices() {
  return JSON.parse(sessionStorage.getItem("notices") ?? "[]");
}

export function showNotices(notices = readNotices()) {
  sessionStorage.setItem("notices", JSON.stringify(notices));
  showList(find("#notices"), notices, ({ id, text }) => {
    const onclick = () => showNotices(readNotices().filter((notice) => notice.id !== id));
    return create("p", {}, create("span", {}, text), create("button", { onclick }, "Dismiss"));
  });
}

/** Show a live query until the returned function is called. Its result is cached under `name`, for a reload without a connection. */
export function watch(name, collection, query, show, options) {
  const key = `result ${name} ${stringify(query)}`;
  const live = collection.live(query, undefined, options);
  let shown;
  const unsubscribe = live.subscribe(() => {
    const { documents, error } = live.getSnapshot();
    if (error) console.error(error);
    setMessage(live, error && "A part of the board cannot be loaded. Trying again…");
    if (!documents || documents === shown) return;
    sessionStorage.setItem(key, stringify(documents));
    show((shown = documents));
  });
  // Not immediately, because the caller has not finished its set-up.
  queueMicrotask(() => sessionStorage.getItem(key) && show(parse(sessionStorage.getItem(key))));
  return () => {
    unsubscribe();
    sessionStorage.removeItem(key);
    setMessage(live, null);
  };
}
