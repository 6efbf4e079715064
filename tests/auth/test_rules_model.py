"""Compares the responses of every interface with a model, under random roles, while members come and go."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack, aclosing
from random import Random
from typing import Any, NamedTuple

import pytest
from pymongo import AsyncMongoClient
from pymongo.errors import OperationFailure

from raftdoc.api.protocol.credentials import parse_credential
from raftdoc.database.live.queries import parse_live_request
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.routing.fast_path import maybe_await
from raftdoc.telemetry.metrics import Registry
from tests.auth.conftest import PASSWORD, SendHttpRequest
from tests.auth.provider import Provider
from tests.auth.test_rules import index_users
from tests.database.live.readers import LiveReader
from tests.database.world import InProcessCluster
from tests.support.long import extended_case, long_case

CHAT = "/v1/dbs/chat"
POSTS, MEMBERS = f"{CHAT}/collections/posts", f"{CHAT}/collections/members"
USERS, ROOMS, IDS = ("bob", "web:eve"), "xyz", "abcde"
JOINED = {"room": {"$inLookup": {"from": "members", "field": "room", "filter": {"user": "$user.name"}}}}
OWN = {"author": "$user.name"}
Post = dict[str, Any]


class Condition(NamedTuple):
    filter: dict[str, Any]
    holds: Callable[[bool, bool], bool]
    """Decides by whether the user has joined the post's room, and whether it is the author."""


CONDITIONS = [
    Condition({}, lambda *_: True),
    Condition(OWN, lambda _, is_own: is_own),
    Condition(JOINED | OWN, lambda is_joined, is_own: is_joined and is_own),
    Condition({"$or": [JOINED, OWN]}, lambda is_joined, is_own: is_joined or is_own),
    *[Condition(JOINED, lambda is_joined, _: is_joined)] * 3,
]


class Rule(NamedTuple):
    verb: str
    condition: Condition
    after: Condition | None = None
    fields: list[str] | None = None
    needs_claim: bool = False

    def to_grant(self) -> dict[str, Any]:
        limits = {"filter": self.condition.filter, "after": self.after and self.after.filter, "fields": self.fields}
        verbs = {self.verb: {name: value for name, value in limits.items() if value is not None}}
        when = {"when": {"$user.claims.roles": "moderator"}} if self.needs_claim else {}
        return {"database": "chat", "collection": "posts", "verbs": verbs, **when}


def make_role(random: Random) -> list[Rule]:
    rules = [Rule("read", random.choice(CONDITIONS[1:]))]
    for verb in random.sample(["read", "write", *["create", "update", "delete"] * 2], 5):
        after = random.choice([None, random.choice(CONDITIONS)]) if verb == "update" else None
        fields = random.choice([None, ["n"], ["n", "room", "author"]]) if verb in ("create", "update") else None
        rules.append(Rule(verb, random.choice(CONDITIONS), after, fields, random.random() < 0.3))
    return rules


class Model:
    def __init__(self) -> None:
        self.role: list[Rule] = []
        self.posts: dict[str, Post] = {}
        self.members = set[tuple[str, str]]()

    def holds(self, condition: Condition, user: str, post: Post) -> bool:
        return condition.holds((user, post["room"]) in self.members, post["author"] == user)

    def find_rules(self, user: str, *verbs: str) -> list[Rule]:
        return [rule for rule in self.role if rule.verb in verbs and (user == "web:eve" or not rule.needs_claim)]

    def covers(self, user: str, post: Post, *verbs: str) -> bool:
        return any(self.holds(rule.condition, user, post) for rule in self.find_rules(user, *verbs))

    def read(self, user: str) -> list[Post]:
        return [post for _, post in sorted(self.posts.items()) if self.covers(user, post, "read")]

    def allows(self, user: str, old: Post | None, new: Post | None) -> bool:
        if all(self.covers(user, post, "write") for post in (old, new) if post):
            return True
        changed = {name for name in (old or {}) | (new or {}) if (old or {}).get(name) != (new or {}).get(name)}
        return any(
            (old is None or self.holds(rule.condition, user, old))
            and (new is None or self.holds(rule.after or rule.condition, user, new))
            and (rule.fields is None or changed <= {"_id", *rule.fields})
            for rule in self.find_rules(user, "create" if old is None else "delete" if new is None else "update")
        )


class Application:
    """Sends each step to the cluster through a random node and interface, and compares the result with the model."""

    def __init__(self, world: InProcessCluster, ask: SendHttpRequest, random: Random, stack: AsyncExitStack) -> None:
        self.world, self.ask, self.random, self.stack = world, ask, random, stack
        self.model = Model()
        self.tokens: dict[str, str] = {}
        self.drivers: list[Any] = []
        self.write_count = 0

    async def set_up(self, options: dict[str, Any]) -> None:
        provider = Provider()
        steps: dict[str, Any] = {
            CHAT: options,
            POSTS: {},
            MEMBERS: {},
            "/v1/roles/member": {"grants": []},
            "/v1/users/bob": {"password": PASSWORD, "roles": ["member"]},
            "/v1/issuers/web": provider.fixed_settings("member", user_quota={"requests_per_s": None}),
        }
        for path, body in steps.items():
            assert (response := await self.ask("PUT", path, body, by="ada")).status < 300, response.body
        await index_users(self.ask, MEMBERS)
        self.tokens["web:eve"] = provider.token("eve", roles=["moderator"])
        self.tokens["bob"] = (await self.ask("PUT", "/v1/tokens/t", {"user": "bob"}, by="ada")).json()["token"]
        for node in self.world.ids:
            fail = self.world.members[node].fatal.append
            gateway = GatewayServer(self.world.database(node), GatewaySettings(), Registry(), Random(1), fail)
            await gateway.start("127.0.0.1", 0)
            self.stack.push_async_callback(gateway.close, drain_s=5)
            driver: Any = AsyncMongoClient("127.0.0.1", gateway.port, username="bob", password=PASSWORD)
            self.drivers.append(await self.stack.enter_async_context(driver))

    async def send(self, user: str, method: str, path: str, body: Any = None, **headers: str) -> Any:
        node = self.random.choice(self.world.ids)
        return await self.ask(method, path, body, on=node, by=self.tokens.get(user, user), **headers)

    async def drive(self, act: Callable[[Any, Any], Any], *, may_begin: bool = True) -> Any:
        """Return `act(posts, session)` of a driver. With `may_begin`, it runs in a transaction half of the time."""
        driver = self.random.choice(self.drivers)
        if self.random.random() < 0.5 or not may_begin:
            return await act(driver.chat.posts, None)
        async with driver.start_session() as session:
            return await session.with_transaction(lambda _: act(driver.chat.posts, session))

    async def toggle_member(self) -> None:
        member = user, room = self.random.choice(USERS), self.random.choice(ROOMS)
        self.model.members ^= {member}
        request = ("PUT", {"user": user, "room": room}) if member in self.model.members else ("DELETE", None)
        assert (await self.send("ada", request[0], f"{MEMBERS}/docs/{user[-3:]}{room}", request[1])).status < 300

    async def write_one(self, user: str) -> None:
        random, model, id = self.random, self.model, self.random.choice(IDS)
        self.write_count += 1
        old, action = model.posts.get(id), random.choice(["put", "put", "set", "set", "delete"])
        whole = {"_id": id, "room": random.choice(ROOMS), "author": random.choice(USERS), "n": self.write_count}
        change = {name: whole[name] for name in ("n", random.choice(["n", "n", "room", "author"]))}
        new = {"put": whole, "set": old and old | change, "delete": None}[action]
        if user == "bob" and random.random() < 0.6:
            # A driver's transaction reads each document before it writes it.
            may_begin = old is None or model.covers(user, old, "read")
            outcome = await self._write_by_driver(action, whole, change, may_begin=may_begin)
        else:
            outcome = await self._write_by_http(user, action, whole, change)
        if (old or new) and (user == "ada" or model.allows(user, old, new)):
            expected = {"done"}
            model.posts = {key: post for key, post in (model.posts | {id: new}).items() if post}
        elif action == "put":
            expected = {"denied", "duplicate"} if old else {"denied"}
        elif old and model.covers(user, old, "read"):
            expected = {"denied"}
        else:
            may_try = model.find_rules(user, "write", "delete" if action == "delete" else "update") or user == "ada"
            is_reached = old and model.covers(user, old, "write", "update", "delete")
            expected = {"missing"} if may_try and not is_reached else {"missing", "denied"}
        assert outcome in expected, (user, action, old, new, model.role, model.members)

    async def _write_by_http(self, user: str, action: str, whole: Post, change: Post) -> str:
        path, named, update = f"{POSTS}/docs/{whole['_id']}", {"_id": whole["_id"]}, {"$set": change}
        direct, by_filter, line = {
            "put": (
                ("PUT", path, whole),
                {"update": whole, "upsert": True},
                {"replace": named | {"document": whole, "upsert": True}},
            ),
            "set": (("PATCH", path, change), {"update": update}, {"update": named | {"update": update}}),
            "delete": (("DELETE", path), {}, {"delete": named}),
        }[action]
        way = self.random.randrange(3)
        if way == 0:
            headers = {"Content_Type": "application/merge-patch+json"} if action == "set" else {}
            response = await self.send(user, *direct, **headers)
        elif way == 1:
            route = "update" if by_filter else "delete"
            response = await self.send(user, "POST", f"{POSTS}/{route}", {"filter": named, **by_filter})
            if response.status == 200 and not any(map(response.json().get, ("matched", "deleted", "upserted_id"))):
                return "missing"
        else:
            response = await self.send(user, "POST", f"{CHAT}/txn", {"writes": [{"collection": "posts", **line}]})
        outcomes = {"access_denied": "denied", "document_not_found": "missing", "duplicate_key": "duplicate"}
        return "done" if response.status < 300 else outcomes.get(response.code, response.body)

    async def _write_by_driver(self, action: str, whole: Post, change: Post, *, may_begin: bool) -> str:
        async def act(posts: Any, session: Any) -> int:
            named = {"_id": whole["_id"]}
            if action == "put":
                result = await posts.replace_one(named, whole, upsert=True, session=session)
            elif action == "set":
                result = await posts.update_one(named, {"$set": change}, session=session)
            else:
                result = await posts.delete_one(named, session=session)
            return int(result.raw_result["n"])

        try:
            return "done" if await self.drive(act, may_begin=may_begin) else "missing"
        except OperationFailure as error:
            return {13: "denied", 11000: "duplicate"}.get(error.code or 0, str(error))

    async def delete_room(self, user: str) -> None:
        model, room = self.model, self.random.choice(ROOMS)
        response = await self.send(user, "POST", f"{POSTS}/delete", {"filter": {"room": room}, "multi": True})
        assert response.status == (200 if model.find_rules(user, "write", "delete") else 403)
        for post in model.read(user):
            if post["room"] == room and model.allows(user, post, None):
                del model.posts[post["_id"]]

    async def check_reads(self, user: str) -> None:
        expected, id = self.model.read(user), self.random.choice(IDS)
        assert (await self.send(user, "POST", f"{POSTS}/query", {"sort": {"_id": 1}})).json()["documents"] == expected
        found = await self.send(user, "GET", f"{POSTS}/docs/{id}")
        assert found.status == (200 if self.model.posts.get(id) in expected else 404)
        if user == "bob":
            assert (
                await self.drive(lambda posts, session: posts.find(session=session).sort("_id").to_list()) == expected
            )
        stored = (await self.send("ada", "POST", f"{POSTS}/query", {"sort": {"_id": 1}})).json()["documents"]
        assert stored == [post for _, post in sorted(self.model.posts.items())]

    async def open_live(self, user: str, stack: AsyncExitStack) -> LiveReader:
        database, request = self.world.database(self.random.choice(self.world.ids)), self.world.request()
        credential = parse_credential({b"authorization": f"Bearer {self.tokens[user]}".encode()}, "")
        request = request._replace(
            caller=await maybe_await(database.access.authenticate(credential, "", request.deadline_ns))
        )
        queries = parse_live_request({"queries": {"all": {"collection": "posts", "sort": {"_id": 1}}}})
        reader = LiveReader(await stack.enter_async_context(aclosing(database.live.follow(request, "chat", queries))))
        await reader.read_state()
        return reader

    async def run_role(self, step_count: int) -> None:
        random, model = self.random, self.model
        model.role = make_role(random)
        grants = [rule.to_grant() for rule in model.role]
        assert (await self.send("ada", "PUT", "/v1/roles/member", {"grants": grants})).status == 200
        async with AsyncExitStack() as stack:
            streams = {user: await self.open_live(user, stack) for user in USERS}
            views = {user: [model.read(user)] for user in USERS}
            """What each user could read since its stream was last current. The stream may show nothing else."""
            for _ in range(step_count):
                user, chance = random.choice(USERS), random.random()
                if chance < 0.25:
                    await self.toggle_member()
                elif chance < 0.95:
                    await self.write_one("ada" if chance < 0.4 else user)
                else:
                    await self.delete_room(user)
                for each in USERS:
                    views[each].append(model.read(each))
                await self.check_reads(user)
                if random.random() < 0.3:
                    while (shown := streams[user].results["all"]) != views[user][-1]:
                        assert shown in views[user]
                        await streams[user].read_change()
                    views[user] = [shown]

    async def check_feed(self, user: str) -> None:
        """Check that a feed which begins with the documents has exactly the readable ones."""
        expected, posts, query = self.model.read(user), list[Post](), "snapshot=true"
        while len(posts) < len(expected):
            page = (await self.send(user, "GET", f"{POSTS}/changes?{query}", Accept="application/json")).json()
            posts += [change["document"] for change in page["changes"] if "document" in change]
            query = f"since={page['token']}"
        assert sorted(posts, key=lambda post: post["_id"]) == expected


CASES = [(1, {}, 0), long_case(4, {}, 1), extended_case(4, {"parts": 2}, 2)]
CASES += [long_case(3 + seed % 2, {"parts": 3} if seed % 4 > 1 else {}, seed) for seed in range(3, 23)]


@pytest.mark.parametrize(("node_count", "options", "seed"), CASES)
async def test_every_interface_follows_the_rules(
    world: InProcessCluster, locked: SendHttpRequest, options: dict[str, Any], seed: int
) -> None:
    async with AsyncExitStack() as stack:
        application = Application(world, locked, Random(seed), stack)
        await application.set_up(options)
        for _ in range(4):
            await application.run_role(20)
            for user in USERS:
                await application.check_feed(user)
