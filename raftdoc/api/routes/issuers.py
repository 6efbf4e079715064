"""Issuers: the identity providers whose tokens the cluster accepts."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.access.issuers import parse_issuer, parse_issuer_name, parse_subject
from raftdoc.api.operation import ADMIN, DELETE, GET, PUT, BodyKind, ResponseSpec
from raftdoc.api.protocol.bodies import parse_body_fields
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.preconditions import is_create_only
from raftdoc.api.protocol.responses import json_response
from raftdoc.api.routes.access import PENDING_NODES_SCHEMA, ROLES_SCHEMA, build_change_response
from raftdoc.api.routes.dependencies import RouteDependencies
from raftdoc.api.routes.openapi_schemas import COUNT_SCHEMA, STRING_SCHEMA, TIME_MS, Schema, array_of, object_of, ref
from raftdoc.statemachine.catalog.access_records import IssuerRecord

ISSUERS_PATH: Final = "/v1/issuers"
ISSUER_PATH: Final = ISSUERS_PATH + "/{issuer}"
BAN_PATH: Final = ISSUER_PATH + "/bans/{subject}"

_QUOTA_SCHEMA: Final[Schema] = {"anyOf": [ref("UserQuota"), {"type": "null"}]}
_KEYS_ERROR_SCHEMA: Final[Schema] = STRING_SCHEMA | {"description": "Why this node could not fetch the keys."}
_SETTINGS_SCHEMAS: Final[dict[str, Schema]] = {
    "issuer": {"anyOf": [STRING_SCHEMA, array_of(STRING_SCHEMA)], "description": "The accepted values of `iss`."},
    "audience": {"anyOf": [STRING_SCHEMA, array_of(STRING_SCHEMA)], "description": "The accepted values of `aud`."},
    "jwks": {"type": "object", "description": "Public keys as a JWK set. By default, discovery finds them."},
    "jwks_uri": STRING_SCHEMA | {"description": "The URL of the keys, instead of discovery."},
    "roles": ROLES_SCHEMA,
    "quota": _QUOTA_SCHEMA | {"description": "For all its users together. A limit that is omitted has its default."},
    "user_quota": _QUOTA_SCHEMA | {"description": "For each of its users. Connections are counted per node."},
    "document_bytes_max": COUNT_SCHEMA | {"description": "The size of the documents that its users may write."},
    "signed_urls_for": STRING_SCHEMA | {"description": "How long a signed URL may last, even beyond its user's token."},
    "banned": array_of(STRING_SCHEMA) | {"description": "The `sub` of each banned user. By default, the bans stay."},
}
_OPTIONAL_SETTINGS: Final = tuple([name for name in _SETTINGS_SCHEMAS if name != "roles"])

SCHEMAS: Final[dict[str, Schema]] = {
    "IssuerSettings": object_of(_SETTINGS_SCHEMAS, optional=_OPTIONAL_SETTINGS),
    "Issuer": object_of(
        {
            "name": STRING_SCHEMA,
            **_SETTINGS_SCHEMAS,
            "key_ids": array_of({"type": ["string", "null"]}) | {"description": "The `kid` of each accepted key."},
            "keys_error": _KEYS_ERROR_SCHEMA,
            "created_ms": TIME_MS,
        },
        optional=(*_OPTIONAL_SETTINGS, "keys_error"),
    ),
    "Issuers": object_of({"issuers": array_of(ref("Issuer"))}),
    "IssuerChange": object_of(
        {"created": {"type": "boolean"}, "pending": PENDING_NODES_SCHEMA, "keys_error": _KEYS_ERROR_SCHEMA},
        optional=("keys_error",),
    ),
}


class IssuerRoutes:
    def __init__(self, dependencies: RouteDependencies) -> None:
        self._accounts = dependencies.database.accounts
        self._keys = dependencies.database.issuer_keys

    @GET(
        path=ISSUERS_PATH,
        summary="List the issuers, by name.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "The whole list.", "Issuers"),),
    )
    async def list_issuers(self, call: Call) -> Response:
        return json_response({"issuers": [*map(self._describe, await self._accounts.list_issuers(call.request))]})

    @GET(
        path=ISSUER_PATH,
        summary="Show an issuer, and the ids of its keys.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "The issuer.", "Issuer"),),
    )
    async def get_issuer(self, call: Call) -> Response:
        name = parse_issuer_name(call.parameters[0])
        return json_response(self._describe(await self._accounts.get_issuer(call.request, name)))

    @PUT(
        path=ISSUER_PATH,
        summary="Trust the tokens of an identity provider. The issuer `anonymous` admits requests without a token.",
        needs=ADMIN,
        preconditions=(b"if-none-match",),
        body=BodyKind.OBJECT,
        request="IssuerSettings",
        responses=(
            ResponseSpec(201, "It was created.", "IssuerChange"),
            ResponseSpec(200, "It existed, and was replaced.", "IssuerChange"),
        ),
        errors=(412,),
    )
    async def put_issuer(self, call: Call) -> Response:
        name, body = parse_issuer_name(call.parameters[0]), parse_body_fields(call)
        keys = await self._accounts.parse_public_keys(body["jwks"]) if "jwks" in body else ()
        settings, is_new = parse_issuer(name, body, keys), is_create_only(call.fields)
        change = await self._accounts.set_issuer(call.request, name, settings, must_be_new=is_new)
        # The issuer is stored even if its provider is down, or a restore would depend on the provider.
        error = await self._keys.fetch_now(name, call.request.deadline_ns)
        return build_change_response(call, change, {"keys_error": error} if error else None)

    @DELETE(
        path=ISSUER_PATH,
        summary="Delete an issuer. Its tokens stop working at once.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "It was deleted.", "AccessChange"),),
    )
    async def delete_issuer(self, call: Call) -> Response:
        name = parse_issuer_name(call.parameters[0])
        return build_change_response(call, await self._accounts.drop_issuer(call.request, name))

    @PUT(
        path=BAN_PATH,
        summary="Ban one user of an issuer. Its tokens and signed URLs stop working at once.",
        needs=ADMIN,
        responses=(
            ResponseSpec(201, "The user is banned.", "AccessChange"),
            ResponseSpec(200, "The user was banned already.", "AccessChange"),
        ),
    )
    async def ban_user(self, call: Call) -> Response:
        return await self._set_ban(call, is_banned=True)

    @DELETE(
        path=BAN_PATH,
        summary="Lift the ban of a user.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "The user is not banned.", "AccessChange"),),
    )
    async def unban_user(self, call: Call) -> Response:
        return await self._set_ban(call, is_banned=False)

    async def _set_ban(self, call: Call, *, is_banned: bool) -> Response:
        name, subject = parse_issuer_name(call.parameters[0]), parse_subject(call.parameters[1])
        return build_change_response(
            call, await self._accounts.set_ban(call.request, name, subject, is_banned=is_banned)
        )

    def _describe(self, record: IssuerRecord) -> dict[str, Any]:
        error = self._keys.last_error(record)
        state = {"key_ids": [key.id for key in record.keys], "created_ms": record.created_ms}
        return {"name": record.name} | record.settings.to_json() | state | ({"keys_error": error} if error else {})
