// Only type-checked. Each expected error shows that a type is not `any`.
import { Client, RaftdocError, type Live, type Outcome } from "raftdoc";

interface Task {
  _id: string;
  title: string;
  due?: Date;
}

const database = new Client(["http://127.0.0.1:8101"], { token: async ({ rejection }) => rejection?.code }).database("board");
const tasks = database.collection<Task>("tasks");

const { _id } = await tasks.insert({ title: "Write" });
const due: Date | undefined = (await tasks.get(_id))?.due;
const titles: string[] = (await tasks.find({}, { sort: { due: -1 } }).toArray()).map((task) => task.title);
const live: Live = tasks.live({ filter: { due }, limit: 20 }, (found) => found[0].title.length, { onError: (error) => error.code });
tasks.live<{ count: number }>({ pipeline: [{ $count: "count" }] }, ([total]) => total.count + titles.length);
await live.caughtUp();
await tasks.bulk([{ insert: { title: "Read" } }, { delete: { _id } }]).catch((error): Outcome | false => error instanceof RaftdocError && error.outcome);
const { subscribe, getSnapshot } = tasks.live({ limit: 20 });
subscribe(() => getSnapshot().documents?.[0].title.length)();
const client: Client = new Client("/", { writeStore: "board", onPendingWrites: (count) => count + client.pendingWrites, onWriteError: (error, { path }) => path + error.code });
client.userChanged();
await tasks.insert({ title: "Soon" }, { ordered: false });
const url: string = (await database.signUrl("a.png", { expiresIn: "1h" })).url;

// @ts-expect-error: a title is a string
await tasks.insert({ title: 7 });
// @ts-expect-error: the document may not exist
(await tasks.get(url)).title;
// @ts-expect-error: a task has no such field
tasks.live({}, (found) => found[0].name);
// @ts-expect-error: there is no such operation
await tasks.bulk([{ remove: { _id } }]);
