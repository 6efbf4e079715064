"""Unit tests of the admin page's JavaScript modules, run in a real browser."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from raftdoc import errors
from raftdoc.client.exchange import is_undecided
from raftdoc.client.values import OperationResult

from .conftest import open_tab

if TYPE_CHECKING:
    from playwright.sync_api import Browser

    from raftdoc.testing import LocalCluster

pytestmark = pytest.mark.one_node
DOCUMENT = (
    '{"_id":7,"10":"ten","2":"two","big":9007199254740993,"one":1.0,"small":1e-7,"zero":-0,"long":0.1000,'
    '"price":{"$numberDecimal":"19.90"},"at":{"$date":"2026-01-02T03:04:05.678901Z"},"__proto__":{"a":[]},"text":"\\u2028<b>\\n"}'
)


@pytest.fixture(scope="module")
def run(browser: Browser, raftdoc_cluster: LocalCluster) -> Iterator[Any]:
    """Call a function of a module with arguments: `run("core/json.js", "(m, text) => ...", text)`."""
    look = open_tab(browser, raftdoc_cluster.urls[0])
    look.open_page("cluster")

    def call(module: str, function: str, *arguments: Any) -> Any:
        script = f"async ([module, args]) => ({function})(await import(module), ...args)"
        return look.page.evaluate(script, [f"/ui/{module}", list(arguments)])

    yield call
    look.page.context.close()
    assert look.faults == []


@pytest.mark.extended
def test_a_document_read_and_written_is_the_same_text(run: Any) -> None:
    written = run("core/json.js", "(m, text) => m.write(m.parse(text))", DOCUMENT)
    assert written == DOCUMENT.replace("\\u2028", "\u2028")
    pretty = run("core/json.js", "(m, text) => m.write(m.parse(m.pretty(m.parse(text))))", DOCUMENT)
    assert pretty == written


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ('{"a": 1 "b": 2}', "Line 1, column 9: a comma or } is missing"),
        ('{\n  "a": hello\n}', "Line 2, column 8: put hello in quotes"),
        ('[ObjectId("65f0")]', 'Line 1, column 2: write {"$oid": "…"} in place of ObjectId(…)'),
        ('[new Date("2026-05-01")]', 'Line 1, column 2: write {"$date": "2026-05-01T00:00:00Z"} in place of Date(…)'),
        ("[BinData(0)]", "Line 1, column 2: write a value of JSON in place of BinData(…)"),
        ("[True]", "Line 1, column 2: write true in place of True"),
        ("[None]", "Line 1, column 2: write null in place of None"),
        ('{"a": 1, "a": 2}', "Line 1, column 10: the name a is there twice"),
        ('{"a": "no end', "Line 1, column 7: this text has no end"),
        ('{"a": 1} x', "Line 1, column 10: this must be the end"),
        ('["\\x"]', "Line 1, column 3: \\x has no meaning"),
    ],
)
def test_json_error_is_reported_with_its_position(run: Any, text: str, fault: str) -> None:
    told = run("core/json.js", "(m, text) => { try { m.parse(text) } catch (e) { return e.message } }", text)
    assert told == fault


@pytest.mark.parametrize("tag", ['"3e0"', '"3e0-gzip"', 'W/"3e0"'])
def test_revision_is_parsed_from_an_etag_changed_by_compression(run: Any, tag: str) -> None:
    answered = "(m, tag) => m.revisionOf(new Response(null, { headers: { ETag: tag } }))"
    assert run("core/api.js", answered, tag) == '"3e0"'


def test_page_and_python_client_agree_on_which_bulk_lines_are_undecided(run: Any) -> None:
    codes = [each.code for each in vars(errors).values() if isinstance(getattr(each, "code", None), str)]
    assert "cancelled" in codes
    cases = [(409, code) for code in (*codes, "database_not_found")] + [(status, "") for status in range(400, 510)]
    by_page = run(
        "core/api.js",
        "(m, cases) => cases.map(([status, code]) => m.isUndecided({ status, error: { code } }))",
        [*map(list, cases)],
    )
    assert by_page == [is_undecided(OperationResult(status, error={"code": code})) for status, code in cases]


FIELDS = {"state": "string", "number": "string", "qty": "number", "price": "$numberDecimal", "at": "$date"}


@pytest.mark.parametrize(
    ("typed", "filter"),
    [
        ("", "{}"),
        ("state = sent", '{"state":"sent"}'),
        ("number = 42 and qty >= 42", '{"number":"42","qty":{"$gte":42}}'),
        ("qty > 1, qty < 5", '{"$and":[{"qty":{"$gt":1}},{"qty":{"$lt":5}}]}'),
        ("state in (new, 'on the way') or not qty exists",
         '{"$or":[{"state":{"$in":["new","on the way"]}},{"$nor":[{"qty":{"$exists":true}}]}]}'),
        ("at >= 2026-05-01", '{"at":{"$gte":{"$date":"2026-05-01T00:00:00Z"}}}'),
        ("price = 19.90", '{"price":{"$numberDecimal":"19.90"}}'),
        ('note contains "a.b"', '{"note":{"$regex":"a\\\\.b","$options":"i"}}'),
        ("note begins 2026-05-01", '{"note":{"$regex":"^2026-05-01"}}'),
        ("(state = a or state = b) and big = 9007199254740993",
         '{"$or":[{"state":"a"},{"state":"b"}],"big":9007199254740993}'),
        ("city in ('New York', Lyon,)", '{"city":{"$in":["New York","Lyon"]}}'),
        ("o17", '{"_id":"o17"}'),
        ("{qty: {$gt: 5}, 'a.b': null,}", '{"qty":{"$gt":5},"a.b":null}'),
    ],
)  # fmt: skip
def test_typed_filter_is_parsed_into_the_intended_query(run: Any, typed: str, filter: str) -> None:
    read = (
        "async (m, text, types) => (await import('/ui/core/json.js')).write(m.readFilter(text, p => types[p] ?? null))"
    )
    assert run("core/filter.js", read, typed, FIELDS) == filter


@pytest.mark.parametrize(
    ("typed", "element"),
    [
        ("2024", '"2024"'),
        ("2024", "2024"),
        ("2024-03-05", '"2024-03-05"'),
        ("19.90", '{"$numberDecimal":"19.90"}'),
        ("65f000000000000000000001", '{"$oid":"65f000000000000000000001"}'),
    ],
)
def test_a_bare_value_for_a_list_has_the_type_of_its_elements(run: Any, typed: str, element: str) -> None:
    read = """async (m, text, documents) => {
        const json = await import("/ui/core/json.js"), field = new m.FilterField({ run() {} });
        field.fields.addDocuments(json.parse(documents));
        field.input.value = text;
        return json.write(field.read());
    }"""
    documents = f'[{{"tags":[]}},{{"tags":[null,null,{element}]}}]'
    assert run("widgets/filter-field.js", read, f"tags = {typed}", documents) == f'{{"tags":{element}}}'


@pytest.mark.parametrize(
    ("path", "type"),
    [("zips.0", "string"), ("lines.1.item", "$oid"), ("years.2024.0", "string"), ("years.7", None), ("pair.1", None)],
)
def test_a_position_in_a_list_has_the_type_that_its_elements_share(run: Any, path: str, type: str | None) -> None:
    read = """async (m, path, document) => {
        const fields = new m.Fields();
        fields.addDocuments([(await import("/ui/core/json.js")).parse(document)]);
        return fields.comparedTypeAt(path);
    }"""
    document = (
        '{"zips":["10115",null],"lines":[{"item":{"$oid":"65f000000000000000000001"}}],'
        '"years":{"2024":["7"]},"pair":["ink",3]}'
    )
    assert run("core/fields.js", read, path, document) == type


@pytest.mark.parametrize(
    ("typed", "fault"),
    [
        ("state sent", "After state must come one of = != > >= < <= in contains begins exists missing."),
        ("state =", "A value for state is missing."),
        ("(state = a", "A ) is missing."),
        ("city in (New York, Lyon)", "A comma must come before York. Put a text with spaces in quotes."),
        ("city in (Porto, Lyon", "A ) is missing."),
        ("= 5", "A field must come before =."),
    ],
)
def test_a_filter_that_cannot_be_read_says_what_is_missing(run: Any, typed: str, fault: str) -> None:
    read = "(m, text) => { try { m.readFilter(text, () => null) } catch (e) { return e.message } }"
    assert run("core/filter.js", read, typed) == fault


@pytest.mark.parametrize(
    ("typed", "type", "answer"),
    [
        ("a in (.5, +5, 007, -.5, 0, 5.)", "number", '{"a":{"$in":[0.5,5,7,-0.5,0,5]}}'),
        ("a = .50", "$numberDecimal", '{"a":{"$numberDecimal":"0.50"}}'),
        ("a = 007", None, '{"a":"007"}'),
        ("a = True", "boolean", '{"a":true}'),
        ("a != NULL", "$date", '{"a":{"$ne":null}}'),
        ("a in (NULL, TRUE, 'NULL')", None, '{"a":{"$in":[null,true,"NULL"]}}'),
        ("a in (NULL, null)", "string", '{"a":{"$in":["NULL",null]}}'),
        ("a > 5k", "number", "a has numbers, but 5k is not one. Write 12.5, or put a text in quotes."),
        ("a > 2026", "$date", "a has dates, but 2026 is not one. Write 2026-05-01, or put a text in quotes."),
        ("a > '5k'", "number", '{"a":{"$gt":"5k"}}'),
    ],
)
def test_a_bare_value_has_the_type_of_its_field(run: Any, typed: str, type: str | None, answer: str) -> None:
    read = """async (m, text, type) => {
        const {write} = await import("/ui/core/json.js");
        try { return write(m.readFilter(text, () => type)) } catch (e) { return e.message }
    }"""
    assert run("core/filter.js", read, typed, type) == answer


def test_edits_of_one_document_are_merged_where_they_do_not_conflict(run: Any) -> None:
    merge = """async (m, ...texts) => {
        const {parse, write} = await import("/ui/core/json.js");
        const {merged, differences} = m.merge(...texts.map((text) => parse(text)));
        return [write(merged), differences.map(({path, who}) => `${path} ${who}`)];
    }"""
    before = '{"_id":1,"a":1,"b":{"c":1,"d":1},"e":1,"f":[1]}'
    mine = '{"_id":1,"a":2,"b":{"c":1,"d":2},"f":[1,2],"mine":1}'
    theirs = '{"_id":1,"a":1,"b":{"c":3,"d":1},"e":1,"f":[1,3],"theirs":1}'
    merged, who = run("core/merge.js", merge, before, mine, theirs)
    assert merged == '{"_id":1,"a":2,"b":{"c":3,"d":2},"f":[1,2],"mine":1,"theirs":1}'
    assert who == ["a mine", "b.c theirs", "b.d mine", "f both", "mine mine", "e mine", "theirs theirs"]


@pytest.mark.parametrize(
    "values",
    [
        ("[1,2,3,4,5,6,7]", "[1,2,3,4,5,6,8]", "[1,2,3,4,5,6,9]"),
        tuple(f'"{"long " * 50}{end}"' for end in "abc"),
        ("5", '"5"', '{"$numberDecimal":"5"}'),
    ],
    ids=["list", "text", "type"],
)
def test_conflict_dialog_shows_how_the_values_differ(run: Any, values: tuple[str, ...]) -> None:
    shown = """async (m, before, theirs, mine) => {
        const {parse} = await import("/ui/core/json.js");
        const answer = m.openConflictDialog(...[before, mine, theirs].map((text) => parse(`{"a":${text}}`)));
        const cells = [...document.querySelectorAll("dialog[open] .differences td")].map((cell) => cell.innerText);
        document.querySelector("dialog[open]").close();
        await answer;
        return cells;
    }"""
    cells = run("pages/data/conflict.js", shown, *values)
    assert ["".join(cell.split()) for cell in cells] == ["".join(value.split()) for value in values]


def test_merge_keeps_a_field_order_changed_only_by_the_other_side(run: Any) -> None:
    merge = """async (m, ...texts) => {
        const {parse, write} = await import("/ui/core/json.js");
        return write(m.merge(...texts.map((text) => parse(text))).merged);
    }"""
    before, turned = '{"a":{"x":1,"y":2},"b":1}', '{"a":{"y":2,"x":1},"b":1}'
    changed, both = '{"a":{"x":1,"y":2},"b":2,"c":3}', '{"a":{"y":2,"x":1},"b":2,"c":3}'
    assert run("core/merge.js", merge, before, changed, turned) == both
    assert run("core/merge.js", merge, before, turned, changed) == both


def test_uuid_is_shown_and_filtered_in_its_standard_text_form(run: Any) -> None:
    text = "691efcaa-0086-4f90-b1aa-116a685b38ff"
    stored = '{"$binary":{"base64":"aR78qgCGT5CxqhFqaFs4/w==","subType":"04"}}'
    shown = "async (m, text) => m.previewValue((await import('/ui/core/json.js')).parse(text))"
    found = "async (m, text, type) => (await import('/ui/core/json.js')).write(m.readFilter(text, () => type))"
    assert run("core/cells.js", shown, stored) == text
    assert run("core/cells.js", shown, stored.replace('"04"', '"00"')) == "binary"
    assert run("core/filter.js", found, text, "$binary") == f'{{"_id":{stored}}}'
    assert run("core/filter.js", found, text, "string") == f'{{"_id":"{text}"}}'


@pytest.mark.parametrize("value", ["true", "null", "42", "2026-05-01", "on the way", "new"])
def test_suggested_string_value_is_parsed_back_unchanged(run: Any, value: str) -> None:
    read = "(m, value) => [...m.readFilter(`a = ${m.toShorthand(value)}`, () => 'number').values()]"
    assert run("core/filter.js", read, value) == [value]


def test_bare_value_matches_each_type_of_its_field_and_splits_no_day(run: Any) -> None:
    read = """async (m, documents, text) => {
        const {parse, write} = await import("/ui/core/json.js");
        const fields = new (await import("/ui/core/fields.js")).Fields();
        fields.addDocuments(parse(documents));
        try { return write(m.readFilter(text, p => fields.comparedTypeAt(p), fields)) } catch (e) { return e.message }
    }"""
    documents = (
        '[{"zip":"7","n":1,"price":1.5,"day":{"$date":"2026-05-01T00:00:00Z"},"at":[{"$date":"2026-05-01T09:00:00Z"}]},'
        '{"zip":7,"price":{"$numberDecimal":"1.5"}}]'
    )
    oid = "65f0c0ffee65f0c0ffee65f0"
    split = "2026-05-01 means 00:00, but at has times of day. Use < or >=, or add a time."
    for text, expected in {
        "n = 1": '{"n":1}',
        "zip = 42": '{"zip":{"$in":["42",42]}}',
        "zip != 42": '{"zip":{"$nin":["42",42]}}',
        "zip in (42, '5', x)": '{"zip":{"$in":["42",42,"5","x"]}}',
        "price = 19.99": '{"price":{"$in":[19.99,{"$numberDecimal":"19.99"}]}}',
        f"unseen = {oid}": f'{{"unseen":{{"$in":["{oid}",{{"$oid":"{oid}"}}]}}}}',
        "day = 2026-05-01": '{"day":{"$date":"2026-05-01T00:00:00Z"}}',
        "at < 2026-05-01": '{"at":{"$lt":{"$date":"2026-05-01T00:00:00Z"}}}',
        **{f"at {each}": split for each in ("= 2026-05-01", "<= 2026-05-01", "> 2026-05-01", "in (2026-05-01)")},
    }.items():
        assert run("core/filter.js", read, documents, text) == expected, text


def test_a_query_can_be_copied_as_program_and_command(run: Any) -> None:
    copy = """async (m, name, text) => {
        const {parse} = await import("/ui/core/json.js");
        return m[name]({database: "shop", collection: "a'b", body: parse(text)});
    }"""
    body = (
        '{"filter":{"big":9007199254740993,"at":{"$date":"2026-01-02T00:00:00Z"},"x":null},"sort":{"a":-1},"limit":5}'
    )
    mongosh = run("core/copy.js", copy, "asMongosh", body)
    assert mongosh == (
        'db.getSiblingDB("shop").getCollection("a\'b").find({"big": NumberLong("9007199254740993"), '
        '"at": ISODate("2026-01-02T00:00:00Z"), "x": null}).sort({"a": -1}).limit(5)'
    )
    # JavaScript prints these digits for a double whose exact value is 64 lower.
    nanoseconds = run("core/copy.js", copy, "asMongosh", '{"filter":{"at":1700000000123000000,"far":1e+21}}')
    assert '{"at": NumberLong("1700000000123000000"), "far": 1e+21}' in nanoseconds
    python = run("core/copy.js", copy, "asPython", body)
    assert compile(python, "copied", "exec")
    assert '"x": None}).sort([("a", -1)]).limit(5)' in python
    assert '{"a": "true", "b": True}' in run("core/copy.js", copy, "asPython", '{"filter":{"a":"true","b":true}}')
    assert "'\\''" in run("core/copy.js", copy, "asCurl", '{"filter":{"name":"it\'s"}}')


def test_interrupted_stream_is_not_treated_as_finished(run: Any) -> None:
    """The live page resumes after the last line received, and does not mistake the interruption for a bug."""
    read = """async (m) => {
        const pieces = ['{"n":1}\\n{"n"', null];
        const body = new ReadableStream({pull(stream) {
            const piece = pieces.shift();
            if (piece) stream.enqueue(new TextEncoder().encode(piece));
            else stream.error(new TypeError("network error"));
        }}, {highWaterMark: 0});
        const { fetch } = window;
        window.fetch = async () => new Response(body, {headers: {"Raftdoc-Node": "n1"}});
        const seen = [];
        try {
            for await (const lines of m.streamLines("/v1/any")) seen.push(...lines);
        } catch (error) {
            return [seen, error instanceof m.Problem, error.status];
        } finally {
            window.fetch = fetch;
        }
    }"""
    assert run("core/api.js", read) == [['{"n":1}'], True, 0]


@pytest.mark.parametrize(
    ("message", "help"),
    [
        ("the deadline passed; the last attempt failed with: group 1 has no leader now", "Too few nodes answer"),
        ("none of the nodes that have this database can be reached", "Too few nodes answer"),
        ("the read could not be confirmed by a quorum in time", "The request waited for the cluster"),
        ("this node did not apply in time the writes that the read has to see", "The request waited for the cluster"),
        ("the write was not committed in time", "The request waited for the cluster"),
        ("the query took longer than its deadline allows", "Filter by a field that has an index"),
    ],
)
def test_deadline_help_depends_on_what_timed_out(run: Any, message: str, help: str) -> None:
    told = run("widgets/dialog.js", "(m, message) => m.helpFor({code: 'deadline_exceeded', message})", message)
    assert told.startswith(help)


ACTING = """async (m, answers) => {
    const { fetch } = window, leave = new AbortController(), { signal } = leave, asked = [];
    const view = document.body.appendChild(document.createElement("div"));
    const find = (selector) => view.querySelector(selector) ?? document.querySelector(`dialog[open] ${selector}`);
    const until = async (look) => {
        for (let turn = 0; turn < 500 && !look(); turn++) await new Promise((resolve) => setTimeout(resolve));
        return look();
    };
    const press = (text) => [...view.querySelectorAll("button"), ...document.querySelectorAll(".menu button")]
        .find((button) => button.textContent === text).click();
    const question = async () => (await until(() => document.querySelector("dialog[open]")))?.innerText;
    const agree = async () => (await until(() => document.querySelector("dialog[open] form"))).requestSubmit();
    const noted = async () => (await until(() => document.querySelector(".note")))?.textContent;
    window.fetch = async (path, options) => {
        const request = `${options.method} ${path}`;
        if (!(request in answers)) return fetch(path, options);
        asked.push({ request, signal: options.signal, body: options.body, headers: options.headers });
        if (answers[request] === null) throw new TypeError("network error");
        const headers = { "Raftdoc-Node": "n1" };
        return Response.json(answers[request], { status: answers[request].status ?? 200, headers });
    };
    try {
        ACT
    } finally {
        leave.abort();
        window.fetch = fetch;
        for (const each of [view, ...document.querySelectorAll("dialog, .note")]) each.remove();
    }
}"""
REFUSED = {"status": 403, "detail": "You may not."}
SHOP = "/v1/dbs/shop"
ORDERS = f"{SHOP}/collections/orders"
SIZE = {"document_count": 1, "document_bytes": 9}
NOTHING = {"documents": [], "cursor": None, "count": 0}


def run_page_script(run: Any, module: str, script: str, answers: dict[str, Any]) -> Any:
    """Run a script against a page. `answers` has the responses by method and path; None is a lost response."""
    return run(module, ACTING.replace("ACT", script), answers)


@pytest.mark.extended
def test_delete_confirmation_names_the_database_and_is_cancelled_with_its_page(run: Any) -> None:
    script = """await m.openCollection(view, signal, "shop", "orders", {query: {}});
        press("More");
        press("Delete the collection…");
        const counting = asked.findLast(({request}) => request.startsWith("GET"));
        const title = (await question()).split("\\n")[0], wasAborted = counting.signal.aborted;
        leave.abort();
        return [!wasAborted && counting.signal.aborted, title];"""
    answers = {f"GET {ORDERS}": SIZE, f"POST {ORDERS}/query": NOTHING, f"POST {ORDERS}/count": NOTHING}
    assert run_page_script(run, "pages/data/collection.js", script, answers) == [True, "Delete orders in shop?"]


def delete_shop(run: Any, answer: Any) -> Any:
    script = 'await m.openDatabase(view, signal, "shop"); press("Delete"); await agree(); return await noted();'
    answers = {f"GET {SHOP}/collections": {"collections": []}, f"DELETE {SHOP}": answer}
    return run_page_script(run, "pages/data/databases.js", script, answers)


@pytest.mark.extended
def test_rejected_database_deletion_is_reported(run: Any) -> None:
    assert delete_shop(run, REFUSED) == "You may not."


@pytest.mark.extended
@pytest.mark.parametrize("answer", [None, {"status": 504, "detail": "Gateway Timeout"}])
def test_action_without_a_response_is_reported_as_possibly_done(run: Any, answer: Any) -> None:
    assert "may have been done" in delete_shop(run, answer)
    script = """m.openRenameForm("/v1/dbs/shop", "shop", String);
        await agree();
        return (await until(() => find(".problem"))).textContent;"""
    assert "may have been done" in run_page_script(
        run, "pages/data/databases.js", script, {f"POST {SHOP}/rename": answer}
    )


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("answer", "key_count"),
    [(None, 2), ({"status": 503, "outcome": "applied"}, 2), ({"status": 409, "code": "conflict"}, 3)],
    ids=["lost", "unfinished", "refused"],
)
def test_rename_keeps_its_idempotency_key_until_the_outcome_is_known(run: Any, answer: Any, key_count: int) -> None:
    script = """m.openRenameForm("/v1/dbs/shop", "shop", String);
        for (const name of ["old", "old", "other"]) {
            find("input").value = name;
            await agree();
            await until(() => find(".problem"));
        }
        return new Set(asked.map(({headers}) => headers["Idempotency-Key"])).size;"""
    assert run_page_script(run, "pages/data/databases.js", script, {f"POST {SHOP}/rename": answer}) == key_count


def test_node_cut_off_from_the_catalog_is_not_reported_as_an_election(run: Any) -> None:
    problem = {"code": "no_leader", "message": "node n2 may lead shop, and does not hear the catalog"}
    assert "page Cluster" in run("widgets/dialog.js", "(m, problem) => m.helpFor(problem)", problem)


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        ("1", "1", "nothing changed"),
        ("1", "2", "a: 1 → 2"),
        ("5", '"5"', 'a: 5 → "5"'),
        ('"x"', '"x "', 'a: "x" → "x "'),
        ("[1,2,3,4,5,6,7]", "[1,2,3,4,5,6,8]", "a: [1,2,3,4,5,6,7] → [1,2,3,4,5,6,8]"),
        (f'"{"x" * 300}a"', f'"{"x" * 300}b"', f'a: …{"x" * 20}a" → …{"x" * 20}b"'),
        ('{"x":1,"y":2}', '{"y":2,"x":1}', "another order of members"),
    ],
    ids=["same", "number", "type", "space", "list", "text", "order"],
)
def test_a_live_change_shows_what_differs(run: Any, before: str, after: str, told: str) -> None:
    change = """async (m, ...texts) => {
        const {parse} = await import("/ui/core/json.js");
        return m.changeText(...texts.map((text) => parse(`{"a":${text}}`)));
    }"""
    assert run("pages/live.js", change, before, after) == told


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("module", ["pages/operations/indexes.js", "pages/data/indexes.js"])
@pytest.mark.parametrize(("trait", "told"), [({"expire_after_s": 0}, "expire"), ({"unique": True}, "the same values")])
def test_an_index_that_does_more_than_serve_queries_is_not_called_unused(
    run: Any, module: str, trait: dict[str, Any], told: str
) -> None:
    place = {"database": "shop", "collection": "orders", "name": "at_1", "fields": {"at": 1}, "state": "ready"}
    uses = {"entry_count": 1, "use_count": 0, "last_used_ms": None, "since_ms": 1}
    indexes = {"indexes": [place | uses | trait], "unreachable": []}
    paths = (f"{ORDERS}/indexes", "/v1/diagnostics/indexes", "/v1/diagnostics/indexes?database=shop")
    script = """await (m.open ?? m.openIndexes)(view, signal, {database: "shop", name: "orders"});
        find("td button").click();
        return [Boolean(find(".warn")), await question()];"""
    is_marked, question = run_page_script(run, module, script, {f"GET {path}": indexes for path in paths})
    assert not is_marked
    assert told in question


def test_restore_command_names_no_time_that_the_backups_may_lack(run: Any) -> None:
    """While nothing changes, `until_ms` advances although no backup is written."""
    backup = {"database": "shop", "to": "/ada's backups", "keep": "30d", "until_ms": 1_500}
    script = 'await m.open(view, signal); press("Restore"); return find("textarea").value;'
    command = run_page_script(run, "pages/operations/backups.js", script, {"GET /v1/backups": {"backups": [backup]}})
    words = shlex.split(command.replace("\\\n", ""))
    assert words[3:] == ["shop", "/ada's backups", "--as", "shop-restored"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("other", "told", "is_sent"), [("shop", "to s3://theirs already", False), ("books", "is being written", True)]
)
def test_backup_form_does_not_overwrite_a_schedule_set_while_it_was_open(
    run: Any, other: str, told: str, is_sent: bool
) -> None:
    script = """await m.open(view, signal);
        press("Back up a database");
        await question();
        answers["GET /v1/backups"].backups.push({database: "OTHER", to: "s3://theirs", keep: "365d"});
        find("input").value = "s3://mine";
        await agree();
        const told = await until(() => find(".problem") ?? document.querySelector(".note"));
        return [told.textContent, asked.some(({request}) => request.startsWith("PUT"))];"""
    answers = {
        "GET /v1/backups": {"backups": []},
        "GET /v1/dbs": {"databases": [{"name": "shop"}]},
        f"PUT {SHOP}/backup": {},
    }
    text, was_sent = run_page_script(run, "pages/operations/backups.js", script.replace("OTHER", other), answers)
    assert was_sent == is_sent
    assert told in text


def test_false_schema_is_shown_and_saved_as_a_schema(run: Any) -> None:
    orders = {"name": "orders", "created_ms": 1, "options": {"schema": False, "on_violation": "refuse"}} | SIZE
    script = """await m.openSchema(view, signal, {database: "shop", name: "orders"});
        press("Save the schema");
        return [find("textarea").value, await noted()];"""
    told = run_page_script(run, "pages/data/schema.js", script, {f"GET {ORDERS}": orders, f"PATCH {ORDERS}": orders})
    assert told == ["false", "The schema applies to all writes from now on."]
    script = 'await m.openDatabase(view, signal, "shop"); return find("tbody").innerText;'
    answers = {f"GET {SHOP}/collections": {"collections": [orders]}}
    assert "refuse" in run_page_script(run, "pages/data/databases.js", script, answers)


def describe_cluster(is_alive: dict[str, bool]) -> dict[str, Any]:
    """Return the responses of a cluster whose database has replicas on n1, n2 and n3."""
    members = [{"id": id, "alive": alive, "state": "member"} for id, alive in is_alive.items()]
    group = {"id": 1, "database": "shop", "leader": "n1", "replicas": [{"node": f"n{n}"} for n in (1, 2, 3)]}
    return {"GET /v1/cluster/members": {"members": members}, "GET /v1/cluster": {"members": members, "groups": [group]}}


def test_leader_changes_only_after_a_confirmed_transfer_to_a_live_node(run: Any) -> None:
    answers = describe_cluster({"n1": True, "n2": True, "n3": False}) | {"POST /v1/cluster/transfer-leader": REFUSED}
    script = """await m.open(view, signal);
        find("select").value = "n2";
        find("select").dispatchEvent(new Event("change"));
        await question();
        const early = asked.filter(({request}) => request.startsWith("POST")).length;
        await agree();
        return [early, await noted(), find("select").value, find("select").textContent];"""
    assert run_page_script(run, "pages/members.js", script, answers) == [0, "You may not.", "n1", "n1n2"]


@pytest.mark.extended
@pytest.mark.parametrize("action", ["Drain", "Remove"])
def test_departure_dialog_says_whether_copies_move_or_are_lost(run: Any, action: str) -> None:
    script = f"""await m.open(view, signal);
        find("[aria-label='{action} n3']").click();
        await question();
        return find("form").textContent;"""
    three = {"n1": True, "n2": True, "n3": True}
    for spare, moves in ({}, False), ({"n4": False}, False), ({"n1~2": True}, False), ({"n4": True}, True):
        text = run_page_script(run, "pages/members.js", script, describe_cluster(three | spare))
        assert ("move to other nodes" in text, "shop: 2 copies instead of 3" in text) == (moves, not moves), spare
    text = run_page_script(run, "pages/members.js", script, describe_cluster(three | {"n2": False}))
    assert "only 1 working while n2 is down. That is no majority" in text


def test_cluster_with_too_few_copies_is_not_called_well(run: Any) -> None:
    summary = """(m) => {
        const {health, cluster} = m.get();
        m.set({health: {status: "ok", findings: [{code: "few_replicas", severity: "notice"}]}});
        m.set({cluster: {members: [{id: "n1"}, {id: "n2"}], groups: []}});
        const text = document.querySelector(".health").textContent;
        m.set({health, cluster});
        return text;
    }"""
    assert "too few copies" in run("core/store.js", summary)


@pytest.mark.extended
def test_a_new_token_is_shown_if_the_list_cannot_be_read(run: Any) -> None:
    script = """const store = await import("/ui/core/store.js"), { me } = store.get();
        store.set({me: {locked: true}});
        await m.open(view, signal);
        store.set({me});
        press("Create a token");
        find("input").value = "web";
        answers["GET /v1/tokens"] = null;
        await agree();
        await noted();
        return find(".copied")?.value;"""
    answers = {"GET /v1/tokens": {"tokens": []}, "PUT /v1/tokens/web": {"name": "web", "token": "rdt_1"}}
    assert run_page_script(run, "pages/operations/tokens.js", script, answers) == "rdt_1"


def test_a_page_without_tls_says_how_to_copy_a_token(run: Any) -> None:
    script = """const store = await import("/ui/core/store.js"), { me } = store.get();
        store.set({me: {locked: true}});
        await m.open(view, signal);
        store.set({me});
        press("Create a token");
        find("input").value = "web";
        await agree();
        const copy = await until(() => find(".copied + .buttons button"));
        Object.defineProperty(navigator, "clipboard", {value: undefined, configurable: true});
        copy.click();
        delete navigator.clipboard;
        return await noted();"""
    answers = {"GET /v1/tokens": {"tokens": []}, "PUT /v1/tokens/web": {"name": "web", "token": "rdt_1"}}
    assert run_page_script(run, "pages/operations/tokens.js", script, answers) == "Press Ctrl+C to copy it."


def test_token_deletion_names_the_nodes_that_did_not_confirm_it(run: Any) -> None:
    token = {"name": "web", "user": "ada", "roles": None, "expires_ms": None}
    answers = {"GET /v1/tokens": {"tokens": [token]}, "DELETE /v1/tokens/web": {"pending": ["n3"]}}
    script = 'await m.open(view, signal); press("Delete"); await agree(); return await noted();'
    assert run_page_script(run, "pages/operations/tokens.js", script, answers).startswith("n3 did not confirm")


def test_health_status_is_cleared_if_the_node_rejects_the_request(run: Any) -> None:
    script = """const store = await import("/ui/core/store.js");
        store.set({health: {status: "ok", findings: []}});
        await m.refreshHealth().catch(() => {});
        return store.get().health;"""
    assert run_page_script(run, "shell.js", script, {"GET /v1/diagnostics/health": REFUSED}) is None


def test_silent_node_is_reported_as_not_responding(run: Any) -> None:
    """If a node hangs, or the network drops its packets, no request fails."""
    script = """const store = await import("/ui/core/store.js"), seen = [];
        store.set({isConnected: true});
        store.watch(["isConnected"], signal, ({isConnected}) => seen.push(isConnected));
        const node = {headers: {"Raftdoc-Node": "n1"}};
        window.fetch = () => {
            window.fetch = fetch;
            return new Promise((resolve) => setTimeout(() => resolve(Response.json({}, node)), 20));
        };
        await m.get("/v1/any", {silenceMs: 1});
        return seen;"""
    assert run_page_script(run, "core/api.js", script, {}) == [True, False, True]


def test_a_schema_that_was_changed_meanwhile_is_replaced_only_after_a_warning(run: Any) -> None:
    script = f"""await m.openSchema(view, signal, {{database: "shop", name: "orders"}});
        const saves = () => asked.filter(({{request}}) => request.startsWith("PATCH")).length;
        answers["GET {ORDERS}"] = {{options: {{schema: {{required: ["a"]}}}}}};
        press("Save the schema");
        const first = [(await until(() => find(".problem")))?.textContent, saves()];
        press("Save the schema");
        await noted();
        return [...first, saves()];"""
    answers = {f"GET {ORDERS}": {"options": {}}, f"PATCH {ORDERS}": {"options": {}}}
    told, *saves = run_page_script(run, "pages/data/schema.js", script, answers)
    assert saves == [0, 1]
    assert told.endswith('It is now: {"required":["a"]}')


BOB = {"name": "bob", "roles": ["root"], "grants": []}
CLERK = {"name": "clerk", "grants": []}
ACCESS = {
    "GET /v1/users": {"users": [BOB]},
    "GET /v1/roles": {"roles": [CLERK]},
    "GET /v1/users/bob": BOB,
    "GET /v1/roles/clerk": CLERK,
    "PATCH /v1/users/bob": {"pending": []},
    "PUT /v1/roles/clerk": {"pending": []},
}


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "name"), [("user", "bob"), ("role", "clerk")])
def test_rights_that_were_changed_meanwhile_are_replaced_only_after_a_warning(run: Any, kind: str, name: str) -> None:
    script = f"""await m.open(view, signal);
        const saves = () => asked.filter(({{request}}) => !request.startsWith("GET")).length;
        find("[aria-label='Change the {kind} {name}']").click();
        find("textarea").value = '[{{"verbs": ["admin"]}}]';
        answers["GET /v1/{kind}s/{name}"].grants = [{{verbs: ["monitor"]}}];
        await agree();
        const first = [(await until(() => find(".problem")))?.textContent, saves()];
        find("form")?.requestSubmit();
        return [...first, await until(saves)];"""
    told, *saves = run_page_script(run, "pages/operations/users.js", script, ACCESS)
    assert saves == [0, 1]
    assert told.endswith('They are now: [{"verbs":["monitor"]}]')


@pytest.mark.extended
@pytest.mark.parametrize("name", ["user bob", "role clerk"])
def test_list_reload_failure_is_not_reported_as_a_failed_save(run: Any, name: str) -> None:
    script = f"""await m.open(view, signal);
        find("[aria-label='Change the {name}']").click();
        answers["GET /v1/users"] = {json.dumps(REFUSED)};
        await agree();
        await until(() => !find("form"));
        return find(".problem")?.textContent ?? await noted();"""
    told = run_page_script(run, "pages/operations/users.js", script, ACCESS)
    assert told == "That is done, but the list cannot be read: You may not."


@pytest.mark.extended
def test_grants_are_put_into_words_without_losing_a_condition(run: Any) -> None:
    words = """async (m, text) => [...m.grantList((await import("/ui/core/json.js")).parse(text))
        .querySelectorAll("strong, p")].map((each) => each.textContent)"""
    joined = {"$inLookup": {"from": "members", "field": "room", "filter": {"user": "$user.name"}}}
    either = {"$or": [{"room": joined, "n": {"$gt": 1, "$size": 2}}, {"<b> or": "x"}], "tags": {"$exists": True}}
    verbs = {"read": {"filter": either}, "update": {"after": {"$nor": [{"a": 1}]}, "fields": ["a"], "now": ["at"]}}
    grants = [
        {"database": "chat", "collection": "posts", "when": {"$user.claims.roles": "staff"}, "verbs": verbs},
        {"verbs": ["monitor"]},
    ]
    assert run("pages/operations/grants.js", words, json.dumps(grants)) == [
        'chat / posts, if the user\'s claim roles has "staff"',
        "read where ((room is in (room of members where user is the user's name) and n > 1 and n $size 2) "
        'or "<b> or" is "x") and tags matches {"$exists":true}',
        "update if afterwards not (a is 1); setting only a; with the server's time in at",
        "The cluster",
        "monitor",
    ]


def test_role_deletion_dialog_says_that_a_role_in_use_cannot_be_deleted(run: Any) -> None:
    script = """await m.open(view, signal);
        find("[aria-label='Delete the role clerk']").click();
        await question();
        return find("form").textContent;"""
    assert "refuses this while a user, token or role has the role" in run_page_script(
        run, "pages/operations/users.js", script, ACCESS
    )


def test_export_result_mentions_its_filter(run: Any) -> None:
    script = """window.fetch = async () => {
            window.fetch = fetch;
            const body = '{}\\n{}\\n{"$end": {"count": 2, "cursor": null, "stats": {}}}\\n';
            return new Response(body, {headers: {"Raftdoc-Node": "n1"}});
        };
        await m.exportDocuments("shop", "orders", {filter: new Map([["a", 1]])}, "ndjson");
        return find("[role=status]").textContent;"""
    told = run_page_script(run, "pages/data/export.js", script, {})
    assert told == '2 documents are in shop-orders-filtered.ndjson: only those that match {"a":1}.'


FOLLOWED = {
    "GET /v1/dbs": {"databases": [{"name": "shop"}]},
    f"GET {SHOP}": {"changes": {"old": True}},
    f"GET {SHOP}/collections": {"collections": [{"name": "orders"}]},
    f"POST {ORDERS}/query": NOTHING,
}


@pytest.mark.parametrize("end", ['tell({op: "token", token: "b"})', "feed.close()"], ids=["token", "closed"])
def test_live_page_names_the_groups_whose_changes_are_delayed(run: Any, end: str) -> None:
    """A new feed does not know what the closed one reported, so it would not retract that warning."""
    script = """let feed;
        const others = window.fetch, body = new ReadableStream({start: (controller) => feed = controller});
        const tell = (line) => feed.enqueue(new TextEncoder().encode(`${JSON.stringify(line)}\\n`));
        const warning = () => find(".warn:not([hidden])")?.textContent;
        window.fetch = async (path, options) => path.includes("/changes")
            ? new Response(body, {headers: {"Raftdoc-Node": "n1"}}) : others(path, options);
        await m.open(view, signal, {path: ["shop", "orders"], query: {}});
        tell({op: "token", token: "a", waits_for: [7]});
        const told = await until(warning);
        END;
        return [told, await until(() => !warning())];""".replace("END", end)
    assert run_page_script(run, "pages/live.js", script, FOLLOWED) == [
        "Some changes come later: group 7 has no leader.",
        True,
    ]


def test_live_page_says_that_its_database_has_no_leader(run: Any) -> None:
    """The feed itself reports this much later, as an error."""
    script = """const store = await import("/ui/core/store.js"), { cluster } = store.get(), others = window.fetch;
        const error = `${JSON.stringify({$error: {status: 503, detail: "no quorum"}})}\\n`;
        window.fetch = async (path, more) => path.includes("/changes")
            ? new Response(error, {headers: {"Raftdoc-Node": "n1"}}) : others(path, more);
        await m.open(view, signal, {path: ["shop", "orders"], query: {}});
        const told = [null, "n1"].map((leader) => {
          const groups = [{id: 7, database: "shop", leader}, {id: 8, database: "other", leader: null}];
          for (const group of groups) group.replicas = [];
          store.set({cluster: {members: [], groups}});
          return find(".warn:not([hidden])")?.textContent;
        });
        store.set({cluster});
        await until(() => view.textContent.includes("continue where"));
        return [...told, view.textContent.includes("no quorum")];"""
    late = "Some changes come later: group 7 has no leader."
    assert run_page_script(run, "pages/live.js", script, FOLLOWED) == [late, None, True]


def test_cluster_page_groups_nodes_by_region_and_shows_round_trips(run: Any) -> None:
    script = """const store = await import("/ui/core/store.js"), { cluster, health } = store.get();
        const members = [["n1", "us", "a"], ["n2", "eu", "b"], ["n3", "eu", "a"], ["n4", "ap", "a"]]
            .map(([id, region, zone]) => ({id, region, zone, alive: true, state: "member"}));
        const replicas = [{node: "n1", role: "learner"}, {node: "n2", role: "leader"}];
        m.open(view, signal);
        const unlabelled = view.querySelectorAll(".map-locality, .round-trips").length;
        store.set({
            cluster: {members, groups: [{id: 1, database: "shop", leader: "n2", replicas, read_replicas: ["n1"]}]},
            health: {findings: [], nodes: [], round_trips: [{regions: ["eu", "us"], ms: 80.4}]},
        });
        const rows = [...view.querySelectorAll("thead tr, .map-data tr, .round-trips tbody tr")]
            .map((row) => [...row.cells].flatMap((cell) => Array(cell.colSpan).fill(cell.textContent.trim())));
        store.set({cluster, health});
        return [unlabelled, rows];"""
    unlabelled, rows = run_page_script(run, "pages/cluster.js", script, {})
    assert unlabelled == 0
    assert rows[:3] == [["Region", "ap", "eu", "eu", "us"], ["Zone", "a", "a", "b", "a"], ["", "n4", "n3", "n2", "n1"]]
    assert rows[3] == ["shop", "", "", "leads", "has a read replica"]
    assert rows[6] == ["eu", "no link", "\N{EN DASH}", "80 ms"]


def test_a_column_of_uuids_is_as_wide_as_their_text(run: Any) -> None:
    width = """async (m, text) => {
        const {parse} = await import("/ui/core/json.js"), fields = new m.Fields();
        fields.addDocuments([parse(text)]);
        return fields.all.get("a").width;
    }"""
    assert (
        run("core/fields.js", width, json.dumps({"a": {"$binary": {"base64": "A" * 22 + "==", "subType": "04"}}})) == 36
    )


def test_original_grants_can_be_saved_after_a_concurrent_change_warning(run: Any) -> None:
    script = """await m.open(view, signal);
        find("[aria-label='Change the user bob']").click();
        find("textarea").value = '[{"verbs": ["admin"]}]';
        answers["GET /v1/users/bob"].grants = [{verbs: ["monitor"]}];
        await agree();
        await until(() => find(".problem"));
        find("textarea").value = "";
        find("form").requestSubmit();
        return (await until(() => asked.find(({request}) => request.startsWith("PATCH")))).body;"""
    assert run_page_script(run, "pages/operations/users.js", script, ACCESS) == '{"grants":[]}'


def test_rows_with_the_same_key_all_stay_when_the_page_is_drawn_again(run: Any) -> None:
    """Several shards of one database can have the same finding."""
    drawn = """(m, rounds) => {
        const list = m.h("ul");
        return rounds.map((texts) => {
            m.show(list, texts.map((text) => m.h("li", { "data-key": text[0] }, text)));
            return [...list.children].map((row) => row.textContent);
        });
    }"""
    rounds = [["a1", "a2", "b1"], ["a1", "a2", "b1"], ["b1", "a1", "a2", "a3"], ["a2"], ["a1", "a2"]]
    assert run("core/dom.js", drawn, rounds) == rounds


def test_a_field_with_a_dot_in_its_name_is_a_column(run: Any) -> None:
    columns = """async (m, text) => {
        const fields = new m.Fields();
        fields.addDocuments([(await import("/ui/core/json.js")).parse(text)]);
        return fields.columns().map(({path}) => path);
    }"""
    assert run("core/fields.js", columns, '{"No.": 1, "address": {"city": "Bonn"}}') == ["No.", "address"]


@pytest.mark.parametrize(
    ("typed", "offer"),
    [
        ("fir", '"First Name"'),
        ('{"fir', '"First Name"'),
        ('{"First N', '"First Name"'),
        ("{grö", '"größe"'),
        ('"First Name" = ', "Ada"),
        ("born = ", "1969-12-31T00:00:00.000Z"),
    ],
)
def test_completion_offers_only_valid_filter_syntax(run: Any, typed: str, offer: str) -> None:
    offers = """async (m, text, typed) => {
        const fields = new (await import("/ui/core/fields.js")).Fields();
        fields.addDocuments([(await import("/ui/core/json.js")).parse(text)]);
        return m.complete(typed, fields).offers.map(({text}) => text);
    }"""
    document = '{"First Name": "Ada", "größe": 1, "born": {"$date": {"$numberLong": "-86400000"}}}'
    assert run("core/filter.js", offers, document, typed) == [offer]


def test_a_reader_whose_filter_has_changed_is_told_to_start_again(run: Any) -> None:
    helps = "(m, message) => m.helpFor({code: 'access_denied', message})"
    assert run("widgets/dialog.js", helps, "what you may read has changed: begin the feed anew").startswith(
        "Start again"
    )
