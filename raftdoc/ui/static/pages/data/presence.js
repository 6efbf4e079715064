/** A write creates its collection. After somebody else's rename, the documents would then be under two names. */

import * as api from "../../core/api.js";

/** The answer needs all shards of the database, and the write may need only one. */
const LOOK_MS = 2_000;

/**
 * Refuse to continue if a collection that the page has seen is gone.
 *
 * @param {{database: string, name: string, wasMissing?: boolean}} namespace
 */
export async function checkStillThere({ database, name, wasMissing }) {
  if (wasMissing) return;
  try {
    await api.get(api.collectionPath(database, name), { signal: AbortSignal.timeout(LOOK_MS) });
  } catch (error) {
    // The write reports any other error, and waits for the cluster.
    if (!(error instanceof api.Problem) || error.code !== "collection_not_found") return;
    throw new Error(`The collection ${name} was renamed or deleted. To write under this name, create the collection again.`);
  }
}
