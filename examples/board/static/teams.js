/** The user's teams and invitations, and the members of the chosen team. The rules in `set_up.py` decide who may do what. */

import { save } from "./edits.js";
import { TEXT_LENGTH_MAX, create, find, keepFocus, setMessage, showList, watch } from "./page.js";
import { watchTasks } from "./tasks.js";

const shortName = (userId) => userId.replace("board:", "");

/** Return the id of a user in `people`. Everyone may read that collection, so it has only hashes. */
async function hashId(userId) {
  const hash = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(userId));
  return Array.from(new Uint8Array(hash), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Record that the user exists, so that an invitation with a mistyped id can be rejected. */
export async function registerUser(database, user) {
  const [people, id] = [database.collection("people"), await hashId(user.id)];
  if (!(await people.get(id))) await people.insert({ _id: id }, { ordered: false });
}

/** Return a handler that prompts for a text, and passes it to `use`. If that returns false, the next prompt offers the text again. */
function createPrompt(question, use) {
  let rejected = "";
  return async () => {
    const text = prompt(question, rejected)?.trim();
    rejected = "";
    if (text && !(await use(text))) rejected = text;
  };
}

function reject(text) {
  setMessage("action", text);
  return false;
}

/** Show the teams until the returned function is called. */
export function watchTeams(database, user, onStatus) {
  const [teams, members] = [database.collection("teams"), database.collection("members")];
  const select = find("#team");
  let myTeams = [];
  let shownId;
  let stops = [];

  // The rules leave only the teams that the user owns, has joined or is invited to.
  const membership = { from: "members", localField: "_id", foreignField: "team", pipeline: [{ $match: { user: user.id } }], as: "mine" };
  const stopTeams = watch("teams", teams, { pipeline: [{ $lookup: membership }, { $sort: { name: 1 } }] }, showTeams, { onStatus });

  find("#no-team").textContent = `You are not in a team yet. Create one, or ask an owner to invite "${shortName(user.id)}".`;
  select.onchange = () => choose(select.value);
  find("#new-team").onclick = createPrompt("What is the team called?", async (name) => {
    if ([...name].length > TEXT_LENGTH_MAX) return reject(`The name of a team can have at most ${TEXT_LENGTH_MAX} characters. Press New team to shorten it.`);
    const _id = crypto.randomUUID();
    const isSaved = await save({ action: "Create the team", subject: name }, (options) => teams.insert({ _id, name, owner: user.id }, options));
    if (isSaved) choose(_id);
    return isSaved;
  });

  function showTeams(found) {
    const isMine = (team) => team.owner === user.id || team.mine[0]?.joined;
    const shown = myTeams.find(({ _id }) => _id === shownId);
    myTeams = found.filter(isMine);
    if (shown && !myTeams.some(({ _id }) => _id === shownId)) setMessage("action", `You are no longer in the team ${shown.name}.`);
    select.replaceChildren(...myTeams.map((team) => new Option(team.name, team._id)));
    showList(find("#invitations"), found.filter((team) => !isMine(team)), createInvitation);
    choose(sessionStorage.getItem("team"));
  }

  function createInvitation({ name, owner, mine: [{ _id }] }) {
    const accept = create("button", { onclick: () => members.update(_id, { $set: { joined: true } }) }, "Accept");
    const decline = create("button", { onclick: () => members.delete(_id) }, "Decline");
    return create("p", {}, `${shortName(owner)} invites you to ${name}.`, accept, decline);
  }

  /** Show a team, or the first one while the user is not in that team. */
  function choose(id) {
    sessionStorage.setItem("team", id);
    const team = myTeams.find(({ _id }) => _id === id) ?? myTeams[0];
    select.value = team?._id;
    find("#no-team").hidden = Boolean(team);
    find("#board").hidden = !team;
    if (team?._id === shownId) return;
    shownId = team?._id;
    for (const stop of stops) stop();
    stops = team ? [watchMembers(team), watchTasks(database, user, team._id)] : [];
  }

  function watchMembers(team) {
    const isOwner = team.owner === user.id;
    const createMember = ({ _id, user: id, joined }) => {
      const question = id === user.id ? "Leave the team" : `Remove ${shortName(id)}`;
      const onclick = () => confirm(`${question}?`) && members.delete(_id);
      const remove = create("button", { id: `remove ${_id}`, ariaLabel: question, hidden: !isOwner && id !== user.id, onclick }, "×");
      return create("span", {}, shortName(id), joined ? "" : " (invited)", remove);
    };
    const createPerson = (person) => (person === team.owner ? create("span", {}, `${shortName(person)} (owner)`) : createMember(person));
    const show = (found) => keepFocus(() => showList(find("#members"), [team.owner, ...found], createPerson));
    find("#invite").hidden = !isOwner;
    find("#invite").onclick = createPrompt("Whom do you invite? Their id is next to their name, at the top of their board.", async (name) => {
      const id = `board:${name}`;
      if (id === user.id) return reject("You cannot invite yourself: you own this team.");
      const checks = [{ collection: "people", id: await hashId(id), filter: {} }];
      const writes = [{ collection: "members", insert: { team: team._id, user: id, joined: false } }];
      const explanations = { transaction_conflict: "Nobody with this id has logged in yet. Check its spelling, including upper and lower case." };
      return save({ action: "Invite", subject: name, explanations }, (options) => database.commit({ checks, writes }, options));
    });
    show([]);
    return watch("members", members, { filter: { team: team._id } }, show);
  }

  return () => {
    stopTeams();
    for (const stop of stops) stop();
  };
}
