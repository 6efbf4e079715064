/** The user's teams and invitations, and the members of the chosen team. The rules in `set_up.py` decide who may do what. */

import { create, find, setMessage, watch } from "./page.js";
import { watchTasks } from "./tasks.js";

const shortName = (userId) => userId.replace("board:", "");

/** Show the teams until the returned function is called. */
export function watchTeams(database, user, onStatus) {
  const [teams, members] = [database.collection("teams"), database.collection("members")];
  const select = find("#team");
  let myTeams = [];
  let shownId;
  let stops = [];

  // The rules leave only the teams that the user owns, has joined or is invited to.
  const membership = { from: "members", localField: "_id", foreignField: "team", pipeline: [{ $match: { user: user.id } }], as: "mine" };
  const live = teams.live({ pipeline: [{ $lookup: membership }, { $sort: { name: 1 } }] }, showTeams, {
    onStatus,
    onError: () => setMessage("teams", "Your teams cannot be loaded. Trying again…"),
  });

  find("#no-team").textContent = `You are not in a team yet. Create one, or ask an owner to invite "${shortName(user.id)}".`;
  select.onchange = () => choose(select.value);
  find("#new-team").onclick = async () => {
    const name = prompt("What is the team called?")?.trim();
    if (name) choose((await teams.insert({ _id: crypto.randomUUID(), name, owner: user.id }))._id);
  };

  function showTeams(found) {
    const isMine = (team) => team.owner === user.id || team.mine[0]?.joined;
    myTeams = found.filter(isMine);
    setMessage("teams", null);
    select.replaceChildren(...myTeams.map((team) => new Option(team.name, team._id)));
    find("#invitations").replaceChildren(...found.filter((team) => !isMine(team)).map(createInvitation));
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
      const remove = create("button", { ariaLabel: question, hidden: !isOwner && id !== user.id, onclick }, "×");
      return create("span", {}, shortName(id), joined ? "" : " (invited)", remove);
    };
    const show = (found) => find("#members").replaceChildren(create("span", {}, `${shortName(team.owner)} (owner)`), ...found.map(createMember));
    find("#invite").hidden = !isOwner;
    find("#invite").onclick = async () => {
      const name = prompt("Whom do you invite? Their id is next to their name, at the top of their board.")?.trim();
      if (name) await members.insert({ team: team._id, user: `board:${name}`, joined: false });
    };
    show([]);
    return watch(members, { filter: { team: team._id } }, show);
  }

  return () => {
    live.close();
    for (const stop of stops) stop();
    setMessage("teams", null);
  };
}
