/**
 * The files of tasks. A task lists a file before its upload begins. So an interrupted upload is visible on its card, and a file
 * that no task lists can safely be deleted.
 */

import { create, setMessage, showFailure } from "./page.js";

/** The limit of `signUrls`. */
const URLS_MAX = 200;
/** The progress bar and the AbortController of each upload of this tab, by the name of its file. */
const uploads = new Map();

addEventListener("beforeunload", (event) => uploads.size && event.preventDefault());

export async function attach(database, task, content) {
  const tasks = database.collection("tasks");
  // The folder of a file decides who may read it.
  const file = `${task.team}/${crypto.randomUUID()}/${content.name}`;
  const [bar, controller] = [create("progress"), new AbortController()];
  const onProgress = (value, max) => Object.assign(bar, { max, value });
  uploads.set(file, { bar, controller });
  try {
    const attachments = { file, name: content.name, type: content.type, uploaded: false };
    const listed = await tasks.updateOne({ _id: task._id, status: { $ne: "deleted" } }, { $push: { attachments } });
    if (!listed.matched) return setMessage("action", `${content.name} was not attached, because its task has been deleted.`);
    await database.upload(file, content, { onProgress, signal: controller.signal });
    const marked = await tasks.updateOne({ _id: task._id, "attachments.file": file }, { $set: { "attachments.$.uploaded": true } });
    if (!marked.matched) await deleteUnusedFiles(database, task.team);
  } catch (error) {
    if (controller.signal.aborted || error.code === "user_changed") return;
    showFailure(error, `${content.name} could not be attached. Please try again.`);
    await detach(database, task, file).catch(console.error);
  } finally {
    uploads.delete(file);
  }
}

async function detach(database, task, file) {
  uploads.get(file)?.controller.abort();
  await database.collection("tasks").updateOne({ _id: task._id }, { $pull: { attachments: { file } } });
  await deleteUnusedFiles(database, task.team);
}

/** Delete the files that no task lists, including any that a closed tab has left. */
export async function deleteUnusedFiles(database, team) {
  // Read the files first. In the other order, a file that is attached in between would seem unused.
  const files = await database.files(`${team}/`).toArray();
  const used = new Set(await database.collection("tasks").distinct("attachments.file", { team }));
  for (const { name } of files) if (!used.has(name)) await database.deleteFile(name);
}

/** Return the elements that show and remove an attachment. An `<img>` or a new tab cannot send a token, so both use a signed URL. */
export function createAttachment(database, task, { file, name, type, uploaded }) {
  const onRemove = () => confirm(`Remove ${name}?`) && detach(database, task, file);
  const remove = create("button", { className: "remove", ariaLabel: `Remove ${name}`, onclick: onRemove }, "×");
  if (!uploaded) return [create("span", {}, name, uploads.get(file)?.bar ?? " (incomplete)"), remove];
  const image = create("img", { alt: name, onerror: () => image.removeAttribute("src") });
  image.dataset.file = file;
  const onOpen = async () => open((await database.signUrl(file)).url, "_blank", "noopener");
  return [create("button", { onclick: onOpen }, type.startsWith("image/") ? image : name), remove];
}

/** Give a URL to the images that are new, or have failed to load. After a failure, the next result or connection tries again. */
export function showImages(database, parent) {
  const images = [...parent.querySelectorAll("img[data-file]:not([src])")];
  while (images.length) {
    const batch = images.splice(0, URLS_MAX);
    const signing = database.signUrls(batch.map((image) => image.dataset.file));
    signing.then((urls) => batch.forEach((image, at) => (image.src = urls[at])), console.error);
  }
}
