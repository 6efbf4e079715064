/**
 * The files of tasks. A task lists a file before its upload begins. So an interrupted upload is visible on its card, and a file
 * that no task lists can safely be deleted.
 *
 * Files are fetched with the user's token. A signed URL would work for anybody who copies it, even after a logout.
 */

import { create, setMessage, showFailure } from "./page.js";

/** The progress bar and the AbortController of each upload of this tab, by the name of its file. */
const uploads = new Map();
/** The download of each image, by the name of its file. */
const images = new Map();

addEventListener("beforeunload", (event) => uploads.size && event.preventDefault());

export async function attach(database, user, task, content) {
  const tasks = database.collection("tasks");
  // The folder of a file decides who may read it.
  const file = `${task.team}/${crypto.randomUUID()}/${content.name}`;
  const [bar, controller] = [create("progress"), new AbortController()];
  const onProgress = (value, max) => Object.assign(bar, { max, value });
  uploads.set(file, { bar, controller });
  try {
    const attachments = { file, name: content.name, type: content.type, uploader: user.id, uploaded: false };
    const listed = await tasks.updateOne({ _id: task._id, status: { $ne: "deleted" } }, { $push: { attachments } }, describeEdit("Attach", task));
    if (!listed.matched) return setMessage("action", `${content.name} was not attached, because its task has been deleted.`);
    // The lock shows the user's other tabs that the upload is running.
    await navigator.locks.request(file, () => database.upload(file, content, { onProgress, signal: controller.signal }));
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

/** Return the options that mark a task as unsaved while a write is pending. See `edits.js`. */
function describeEdit(action, task) {
  return { context: { id: crypto.randomUUID(), action, subject: task.title, taskId: task._id } };
}

async function detach(database, task, file) {
  uploads.get(file)?.controller.abort();
  await database.collection("tasks").updateOne({ _id: task._id }, { $pull: { attachments: { file } } }, describeEdit("Remove a file", task));
  await deleteUnusedFiles(database, task.team);
}

/** Delete the files that no task lists, including any that a closed tab has left. */
export async function deleteUnusedFiles(database, team) {
  // Read the files first. In the other order, a file that is attached in between would seem unused.
  const files = await database.files(`${team}/`).toArray();
  const used = new Set(await database.collection("tasks").distinct("attachments.file", { team }));
  for (const { name } of files) if (!used.has(name)) await database.deleteFile(name);
}

/** Return the elements that show and remove an attachment. */
export function createAttachment(database, user, task, { file, name, type, uploader, uploaded }) {
  const onRemove = () => confirm(`Remove ${name}?`) && detach(database, task, file);
  const remove = create("button", { id: `remove ${file}`, className: "remove", ariaLabel: `Remove ${name}`, onclick: onRemove }, "×");
  if (!uploaded) return [create("span", {}, name, uploads.get(file)?.bar ?? describeUpload(file, uploader, user)), remove];
  const image = create("img", { alt: name });
  image.dataset.file = file;
  return [create("button", { id: `save ${file}`, onclick: () => saveFile(database, file, name) }, type.startsWith("image/") ? image : name), remove];
}

/** Describe an upload that this tab is not making. */
function describeUpload(file, uploader, user) {
  if (uploader && uploader !== user.id) return ` (waiting for the upload by ${uploader.replace("board:", "")})`;
  const text = new Text(" (incomplete)");
  navigator.locks.query().then(({ held }) => held.some(({ name }) => name === file) && (text.data = " (uploading in another tab)"));
  return text;
}

/** Safety: save the file rather than open it. In a tab, a Blob of HTML or SVG would run its scripts with the rights of this page. */
async function saveFile(database, file, name) {
  const content = await database.download(file);
  if (!content) return setMessage("action", `${name} has been removed.`);
  const href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  create("a", { href, download: name }).click();
  URL.revokeObjectURL(href);
}

/** Load the images that are new, or have failed to download. After a failure, the next result or connection tries again. */
export function showImages(database, parent) {
  for (const image of parent.querySelectorAll("img[data-file]:not([src])")) {
    const { file } = image.dataset;
    if (!images.has(file)) images.set(file, database.download(file));
    const onFailure = (error) => images.delete(file) && console.error(error);
    images.get(file).then((content) => {
      if (!content || image.src) return;
      // Revoke the URL immediately, so that the image cannot be opened in a tab either.
      image.onload = image.onerror = () => URL.revokeObjectURL(image.src);
      image.src = URL.createObjectURL(content);
    }, onFailure);
  }
}

export function forgetImages() {
  images.clear();
}
