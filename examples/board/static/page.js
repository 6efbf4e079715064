/** Elements and messages. Users' text only ever becomes a text node or an attribute, so it cannot become markup. */

/** The client's own messages are for developers, and go to the console. */
const EXPLANATIONS = {
  access_denied: "You are not allowed to do that. You may have been removed from the team.",
  document_not_found: "Someone has deleted that in the meantime.",
  duplicate_key: "That user is already invited.",
  key_expired: "A change has waited too long for a connection. Please check whether it was saved.",
};
const messages = new Map();

export const find = (selector, parent = document) => parent.querySelector(selector);
export const copyTemplate = (selector) => find(selector).content.firstElementChild.cloneNode(true);

export function create(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

/** Show the message about a cause, or remove it if there is no text. The cause "action" lasts until the next click. */
export function setMessage(cause, text) {
  if (text) messages.set(cause, text);
  else if (!messages.delete(cause)) return;
  find("#messages").replaceChildren(...[...new Set(messages.values())].map((each) => create("p", {}, each)));
}

export function showFailure(error, text = EXPLANATIONS[error.code] ?? "That did not work. Please try again.") {
  console.error(error);
  setMessage("action", text);
}

/** Show a live query until the returned function is called. */
export function watch(collection, query, show) {
  const live = collection.live(query);
  let shown;
  const unsubscribe = live.subscribe(() => {
    const { documents, error } = live.getSnapshot();
    if (error) console.error(error);
    setMessage(live, error && "A part of the board cannot be loaded. Trying again…");
    if (documents && documents !== shown) show((shown = documents));
  });
  return () => {
    unsubscribe();
    setMessage(live, null);
  };
}
