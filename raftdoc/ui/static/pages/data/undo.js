/** Undo for deletes. Documents deleted on this page can be restored until the page is closed. */

import * as api from "../../core/api.js";
import * as store from "../../core/store.js";
import { checkCollectionExists } from "./presence.js";

/**
 * @param {import("./collection.js").Namespace} namespace
 * @param {any} id
 * @param {string} text the document as it was stored
 * @returns {store.Deleted}
 */
export function rememberDeleted({ database, name }, id, text) {
  const deleted = { database, collection: name, id, text, atMs: Date.now() };
  store.set({ deleted: [deleted, ...store.get().deleted] });
  return deleted;
}

/**
 * Update the undo records after their database or collection has been renamed.
 *
 * @param {string} database
 * @param {string | null} collection null if the database was renamed
 * @param {string} to
 */
export function followRename(database, collection, to) {
  // Update in place, because a notification's Undo button holds the same object.
  for (const deleted of store.get().deleted) {
    if (deleted.database !== database) continue;
    if (collection === null) deleted.database = to;
    else if (deleted.collection === collection) deleted.collection = to;
  }
}

/** Restore a deleted document, unless another document has taken its id. @param {store.Deleted} deleted */
export async function undoDelete(deleted) {
  const path = api.documentPath(deleted.database, deleted.collection, deleted.id);
  const headers = await checkCollectionExists({ database: deleted.database, name: deleted.collection });
  try {
    await api.send("PUT", path, { body: deleted.text, headers: { ...headers, "If-None-Match": "*" }, once: true });
  } catch (error) {
    if (error instanceof api.Problem && error.status === 412) throw new Error("There is a new document with this id. It stays as it is.");
    throw error;
  }
  store.set({ deleted: store.get().deleted.filter((each) => each !== deleted) });
}
