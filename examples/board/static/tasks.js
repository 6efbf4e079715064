/**
 * The columns and cards of a team. They show the results of live queries, with the user's unsaved edits applied to them. All live
 * queries change together, so a card is never in two columns.
 */

import { attach, createAttachment, deleteUnusedFiles, forgetImages, showImages } from "./attachments.js";
import { listEdits, save, watchEdits } from "./edits.js";
import { copyTemplate, find, keepFocus, setMessage, showList, watch } from "./page.js";

/** The title of each column, the main button of its cards, and the column to which that button moves a card. */
const COLUMNS = {
  todo: { title: "To do", label: "Start", next: "doing" },
  doing: { title: "In progress", label: "Finish", next: "done" },
  done: { title: "Done", label: "Reopen", next: "todo" },
  deleted: { title: "Deleted", label: "Undo" },
};
const PAGE_SIZE = 50;
/** The usual limits of a double click. Not every touch screen counts its taps in `detail`. */
const DOUBLE_CLICK = { ms: 500, pixels: 10 };

// After the first click of a double click, the next card slides under the pointer. So ignore the second.
let lastClick;
find("#columns").addEventListener("click", (click) => {
  if (!click.detail || !click.target.closest(".card")) return;
  const isNear = lastClick && Math.hypot(click.pageX - lastClick.pageX, click.pageY - lastClick.pageY) < DOUBLE_CLICK.pixels;
  if (click.detail > 1 || (isNear && click.timeStamp - lastClick.timeStamp < DOUBLE_CLICK.ms)) click.stopPropagation();
  else lastClick = click;
}, { capture: true });

/** Show a team's tasks until the returned function is called. */
export function watchTasks(database, user, team) {
  const tasks = database.collection("tasks");
  let isStopped = false;
  let isDrawPending = false;
  const columns = Object.keys(COLUMNS).map(watchColumn);
  const stopEdits = watchEdits(drawSoon);

  const input = find("#add input");
  const setDraft = (title) => sessionStorage.setItem("draft", (input.value = title));
  setDraft(sessionStorage.getItem("draft") ?? "");
  input.oninput = () => sessionStorage.setItem("draft", input.value);
  find("#add").onsubmit = (event) => {
    event.preventDefault();
    const title = input.value.trim();
    if (!title) return setMessage("action", "A task needs a title with more than spaces.");
    // The client stores the write, so it survives an outage, a reload and an expired login.
    setDraft("");
    const task = { _id: crypto.randomUUID(), team, title, status: "todo", previousStatus: "todo", assignee: null, attachments: [], movedAt: new Date() };
    save({ action: "Add", subject: title, taskId: task._id, added: task }, (options) => tasks.insert(task, options));
  };

  function watchColumn(status) {
    const element = Object.assign(copyTemplate("#column"), { id: status, ariaLabel: COLUMNS[status].title });
    const filter = { team, status };
    const column = { status, element, found: [], skip: 0, count: 0 };
    let stopPage;
    const showPage = (skip) => {
      stopPage?.();
      stopPage = watch("tasks", tasks, { filter, sort: { movedAt: -1 }, skip, limit: PAGE_SIZE }, (found) => {
        if (skip && !found.length) return showPage(skip - PAGE_SIZE);
        Object.assign(column, { found, skip });
        drawSoon();
      });
    };
    const stopCount = watch("tasks", tasks, { pipeline: [{ $match: filter }, { $count: "count" }] }, ([found]) => {
      column.count = found?.count ?? 0;
      drawSoon();
    });
    find(".title", element).textContent = element.ariaLabel;
    find(".newer", element).onclick = () => showPage(column.skip - PAGE_SIZE);
    find(".older", element).onclick = () => showPage(column.skip + PAGE_SIZE);
    find("#columns").append(element);
    showPage(0);
    column.stop = () => {
      stopPage();
      stopCount();
      element.remove();
    };
    return column;
  }

  /** Draw once, after all the results of one state have arrived. */
  function drawSoon() {
    if (isDrawPending) return;
    isDrawPending = true;
    queueMicrotask(() => {
      isDrawPending = false;
      if (!isStopped) keepFocus(draw);
    });
  }

  function draw() {
    const all = applyEdits(columns.flatMap(({ found }) => found), team);
    for (const { status, element, found, skip, count } of columns) {
      const shown = all.filter((task) => task.status === status).sort((one, other) => other.movedAt - one.movedAt);
      showList(find("ul", element), shown, createCard);
      find(".count", element).textContent = count + shown.length - found.length;
      find(".newer", element).hidden = !skip;
      find(".older", element).hidden = skip + PAGE_SIZE >= count;
    }
    showImages(database, find("#columns"));
  }

  function createCard(task) {
    const card = copyTemplate("#card");
    const { label, next } = COLUMNS[task.status];
    const assignment = { todo: { assignee: null }, doing: { assignee: user.name } }[next];
    find("h3", card).textContent = task.title;
    find(".assignee", card).textContent = task.assignee;
    find(".unsaved", card).textContent = task.unsaved && `Unsaved: ${task.unsaved.join(", ")}`;
    find(".attachments", card).append(...task.attachments.flatMap((attachment) => createAttachment(database, user, task, attachment)));
    find("footer", card).hidden = Boolean(task.isRemoved);
    for (const button of card.querySelectorAll("footer button")) button.id = `${button.className} ${task._id}`;
    find(".advance", card).textContent = label;
    find(".advance", card).onclick = () => move(task, label, next ?? task.previousStatus, assignment);
    find(".delete", card).onclick = () => (task.status === "deleted" ? deleteForever(task) : move(task, "Delete", "deleted"));
    find(".attach", card).onclick = () => {
      // Without the reset, choosing the same file again would be no change.
      const chooser = Object.assign(find("#chooser"), { value: "", onchange: () => attach(database, user, task, chooser.files[0]) });
      chooser.click();
    };
    return card;
  }

  /** Write only if the task is still as it was shown. So if two users click at the same time, the second gets a notice. */
  function change({ _id, title, status, movedAt }, edit, operation) {
    const checks = [{ collection: "tasks", id: _id, filter: { status, movedAt } }];
    const commit = (options) => database.commit({ checks, writes: [{ collection: "tasks", ...operation }] }, options);
    return save({ ...edit, subject: title, taskId: _id, from: movedAt }, commit);
  }

  function move(task, action, status, assignment) {
    const fields = { status, previousStatus: task.status, movedAt: new Date(), ...assignment };
    return change(task, { action, fields }, { update: { _id: task._id, update: { $set: fields } } });
  }

  async function deleteForever(task) {
    if (!confirm(`Delete "${task.title}" and its files forever?`)) return;
    const edit = { action: "Delete forever", fields: { isRemoved: true } };
    if (await change(task, edit, { delete: { _id: task._id } })) await deleteUnusedFiles(database, team);
  }

  return () => {
    isStopped = true;
    stopEdits();
    for (const { stop } of columns) stop();
    forgetImages();
  };
}

/** Return the tasks as they will be after the user's edits. `unsaved` lists the pending actions of a task. */
function applyEdits(saved, team) {
  const tasks = new Map(saved.map((task) => [task._id, task]));
  for (const { taskId, added, from, fields, action, isPending } of listEdits()) {
    const task = tasks.get(taskId) ?? added;
    if (task?.team !== team) continue;
    // The task has another time if the result already includes this edit, or if a colleague was first.
    const changed = from?.getTime() === task.movedAt.getTime() && fields;
    tasks.set(taskId, { ...task, ...changed, ...(isPending && { unsaved: [...(task.unsaved ?? []), action] }) });
  }
  return [...tasks.values()];
}
