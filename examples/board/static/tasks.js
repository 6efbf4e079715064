/**
 * The columns and cards of a team. A click only writes: the page changes when a live query reports the write, in the same way as
 * for anybody else's. All live queries change together, so a card is never in two columns.
 */

import { attach, createAttachment, deleteUnusedFiles, showImages } from "./attachments.js";
import { copyTemplate, find, watch } from "./page.js";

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
  /** An unchanged task is the same object in the next result, so it keeps its card. */
  const cards = new WeakMap();
  const stops = Object.keys(COLUMNS).map(watchColumn);

  const input = find("#add input");
  const setDraft = (title) => sessionStorage.setItem("draft", (input.value = title));
  setDraft(sessionStorage.getItem("draft") ?? "");
  input.oninput = () => sessionStorage.setItem("draft", input.value);
  find("#add").onsubmit = async (event) => {
    event.preventDefault();
    const title = input.value;
    // The client stores the write, so it survives an outage, a reload and an expired login.
    setDraft("");
    await tasks.insert({ team, title, status: "todo", previousStatus: "todo", assignee: null, attachments: [], movedAt: new Date() }).catch((error) => {
      if (error.outcome === "not_applied" && !input.value) setDraft(title);
      throw error;
    });
  };

  function watchColumn(status) {
    const column = Object.assign(copyTemplate("#column"), { id: status, ariaLabel: COLUMNS[status].title });
    const filter = { team, status };
    let [skip, count, stopPage] = [0, 0, null];
    const showPage = (newSkip) => {
      skip = newSkip;
      stopPage?.();
      stopPage = watch(tasks, { filter, sort: { movedAt: -1 }, skip, limit: PAGE_SIZE }, (found) => {
        if (skip && !found.length) return showPage(skip - PAGE_SIZE);
        for (const task of found) if (!cards.has(task)) cards.set(task, createCard(task));
        find("ul", column).replaceChildren(...found.map((task) => cards.get(task)));
        showImages(database, column);
      });
      showCount();
    };
    const showCount = () => {
      find(".count", column).textContent = count;
      find(".newer", column).hidden = !skip;
      find(".older", column).hidden = skip + PAGE_SIZE >= count;
    };
    const stopCount = watch(tasks, { pipeline: [{ $match: filter }, { $count: "count" }] }, ([found]) => {
      count = found?.count ?? 0;
      showCount();
    });
    find(".title", column).textContent = column.ariaLabel;
    find(".newer", column).onclick = () => showPage(skip - PAGE_SIZE);
    find(".older", column).onclick = () => showPage(skip + PAGE_SIZE);
    find("#columns").append(column);
    showPage(0);
    return () => {
      stopPage();
      stopCount();
      column.remove();
    };
  }

  function createCard(task) {
    const card = copyTemplate("#card");
    const { label, next } = COLUMNS[task.status];
    const assignment = { todo: { assignee: null }, doing: { assignee: user.name } }[next];
    find("h3", card).textContent = task.title;
    find(".assignee", card).textContent = task.assignee;
    find(".attachments", card).append(...task.attachments.flatMap((attachment) => createAttachment(database, task, attachment)));
    find(".advance", card).textContent = label;
    find(".advance", card).onclick = () => move(task, next ?? task.previousStatus, assignment);
    find(".delete", card).onclick = () => (task.status === "deleted" ? deleteForever(task) : move(task, "deleted"));
    find(".attach", card).onclick = () => {
      // Without the reset, choosing the same file again would be no change.
      const chooser = Object.assign(find("#chooser"), { value: "", onchange: () => attach(database, task, chooser.files[0]) });
      chooser.click();
    };
    return card;
  }

  /** If two users click at the same time, the filter matches only for the first. */
  function move({ _id, status: previousStatus }, status, fields) {
    return tasks.updateOne({ _id, status: previousStatus }, { $set: { status, previousStatus, movedAt: new Date(), ...fields } });
  }

  async function deleteForever({ _id, title }) {
    if (!confirm(`Delete "${title}" and its files forever?`)) return;
    await tasks.deleteMany({ _id, status: "deleted" });
    await deleteUnusedFiles(database, team);
  }

  return () => stops.forEach((stop) => stop());
}
