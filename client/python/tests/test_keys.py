"""Reads, writes, scans and watches on one node."""

import asyncio
import inspect
import itertools
import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest
from conftest import Connect
from nodes import TIMEOUT, Cluster, until

import mainstay_client
from mainstay_client import (
    Ack,
    Client,
    Condition,
    ConditionFailed,
    Current,
    Delete,
    DeleteRange,
    Entry,
    NeverRetry,
    Put,
    Write,
)


def keys(db: Client, prefix: bytes | str = "", **options: Any) -> list[bytes]:
    return [entry.key for entry in db.scan(prefix, **options)]


def test_keys_and_values_are_text_or_bytes(db: Client) -> None:
    written = db.put("größe", "ü")
    assert db.get("größe".encode()) == Entry("größe".encode(), "ü".encode(), written.lsn, None)
    db.put(bytearray(b"\0\xff"), memoryview(b""))
    assert [entry.value for entry in db.get_many([b"\0\xff", "missing", "größe"])] == [b"", "ü".encode()]
    db.delete("größe")
    assert db.get("größe") is None


@pytest.mark.parametrize("ack", ["local", "committed", "replicated", "archived"])
def test_a_write_reaches_the_level_that_it_names(db: Client, ack: Ack) -> None:
    assert db.put("a", "1", ack=ack).level == ack


def test_a_failed_condition_writes_nothing_and_shows_the_key(db: Client) -> None:
    version = db.put("a", "1", condition=Condition.absent("a")).lsn
    batch = Write().put("b", "2").increment("n", 5).increment("n", -2).condition(Condition.exists("a"))
    with pytest.raises(ConditionFailed) as failed:
        db.write(Write().put("b", "2").condition(Condition.exists("a")).condition(Condition.value("a", "2")))
    copy = pickle.loads(pickle.dumps(failed.value))
    assert (copy.code, copy.current, str(copy)) == ("CONDITION_FAILED", Current(1, version, b"1"), str(failed.value))
    assert keys(db) == [b"a"]
    assert db.write(batch).incremented == (5, 3)
    assert db.write(batch).incremented == (8, 6), "each call is a new write"
    db.delete("a", condition=Condition.version("a", version))
    with pytest.raises(ConditionFailed) as failed:
        db.delete("a", condition=Condition.version("a", version))
    assert failed.value.current == Current(0, None, None)


def test_a_key_expires(db: Client) -> None:
    written = db.put("long", "1", ttl=timedelta(hours=1))
    entry = db.get("long")
    assert entry and entry.expires_at
    assert timedelta(minutes=58) < entry.expires_at - written.commit_time <= timedelta(hours=1)
    db.put("short", "1", ttl=0.0001)
    until(lambda: db.get("short") is None)


def test_large_values_keep_their_place_and_their_options_in_a_write(db: Client) -> None:
    large = bytes(100_000)
    with db.lease(3600) as lease:
        write = Write().condition(Condition.absent("a")).put("a", "1").put("a", large, ttl=3600).put("b", large)
        write.delete("b").put("c", large, lease=lease).put("d", large).put("d", "2").condition(Condition.absent("b"))
        db.write(write)
        found = [(entry.key, entry.value, bool(entry.expires_at)) for entry in db.get_many(["a", "b", "d"])]
        assert found == [(b"a", large, True), (b"d", b"2", False)]
        assert db.get("c")
        with pytest.raises(ConditionFailed):
            db.write(write)
    assert db.get("c") is None
    db.transaction(lambda tx: tx.put("e", large))
    assert [entry.value for entry in db.get_many(["e"])] == [large]


def test_the_largest_keys_and_values_work(db: Client) -> None:
    key, value = b"\xfe" * 65535, bytes(range(256)) * (1 << 16)
    with db.watch() as changes:
        db.put(key, value)
        assert next(changes).operations == (Put(key, value, None),)
    db.put(b"\xff", value)
    assert [entry.value == value for entry in [*db.get_many([key]), *db.scan()]] == [True] * 3
    db.put(key, b"\xfe" * 4096)
    with pytest.raises(ConditionFailed):
        db.put(key, "", condition=Condition.absent(key))
    for write in [Write().put("a", value + b"1"), Write().put(key + b"1", ""), Write().put("a", value).put("b", value)]:
        with pytest.raises(NeverRetry) as refused:
            db.write(write)
        assert refused.value.code == "LIMIT"


@pytest.mark.parametrize(
    ("call", "error", "says"),
    [
        (lambda db: db.put("a", 5), TypeError, "value must be str or bytes"),
        (lambda db: db.put("a", "1", ttl=0), ValueError, "ttl"),
        (lambda db: db.put("a", "1", ttl=float("nan")), ValueError, "ttl"),
        (lambda db: db.put("a", "1", ttl="60s"), TypeError, "seconds"),
        (lambda db: db.put("a", "1", ack="all"), ValueError, "archived"),
        (lambda db: db.put("a", "1", condition=False), TypeError, "Condition"),
        (lambda db: db.put("a", "1", condition=Condition.version("a", 0)), ValueError, "version"),
        (lambda db: db.put("a", "1", timeout=7200), ValueError, "3600"),
        (lambda db: db.increment("text"), NeverRetry, "not a whole number"),
        (lambda db: db.increment("a", 1.5), TypeError, "int"),
        (lambda db: db.increment("a", 1 << 63), ValueError, "less than"),
        (lambda db: db.delete_prefix(""), ValueError, "delete_range"),
        (lambda db: db.write(Write()), NeverRetry, "no operation"),
        (lambda db: db.get_many("text"), TypeError, "list"),
        (lambda db: db.scan(limit=0), ValueError, "limit"),
        (lambda db: db.scan(after=7), TypeError, "key in after"),
        (lambda db: db.get("a", at_lsn=0), ValueError, "at_lsn"),
        (lambda db: db.get("a", at_lsn=1 << 40), NeverRetry, "has not applied"),
        (lambda db: db.transaction(lambda tx: tx.get("a"), ack="all"), ValueError, "archived"),
        (lambda db: db.transaction(lambda tx: (tx.put("a", "1"), tx.put("b", 2))), TypeError, "str or bytes"),
        (lambda db: db.transaction(lambda tx: tx).put("a", "1"), RuntimeError, "already returned"),
        (lambda db: next(db.transaction(lambda tx: tx.scan())), RuntimeError, "already returned"),
        (lambda db: db.watch().poll(-1), ValueError, "timeout"),
        (lambda db: db.lock("a", 0.5), ValueError, "at least 1 second"),
        (lambda db: db.try_lock("a", timedelta(days=2)), ValueError, "at most 86400"),
        (lambda db: db.lock(b"a" * 65536, 10), NeverRetry, "65535"),
        (lambda db: db.put("a", "1", lease=7), TypeError, "db.lease"),
        (lambda db: db.put("a", "1", lease=db.lease(10), ttl=10), ValueError, "both"),
    ],
)
def test_bad_input_changes_nothing(db: Client, call: Callable[[Client], object], error: Any, says: str) -> None:
    db.put("text", "x")
    with pytest.raises(error, match=says):
        call(db)
    assert keys(db) == [b"text"]


@pytest.mark.parametrize(
    ("endpoints", "token", "says"),
    [
        ("db1", None, "HOST:PORT"),
        ("https://db1:7400", None, "needs TLS"),
        ([], None, "no endpoint"),
        ("db1:7400", "secret", "needs TLS"),
    ],
)
def test_bad_settings_fail_at_once(connect: Connect, endpoints: object, token: str | None, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        connect(endpoints, token=token)


def test_a_scan_returns_its_range(db: Client) -> None:
    for key in [b"a", b"k/1", b"k/2", b"k/\xff", b"k0", b"\xff\xff"]:
        last = db.put(key, "v")
    assert keys(db, "k/") == [b"k/1", b"k/2", b"k/\xff"]
    assert keys(db, "k/", start="a", end="k/2") == [b"k/1"]
    assert keys(db, "k/", start="k/2", end="z", reverse=True) == [b"k/\xff", b"k/2"]
    assert keys(db, "k/", start="z") == []
    assert keys(db, b"\xff") == [b"\xff\xff"]
    assert [(entry.key, entry.value) for entry in db.scan(limit=1, keys_only=True)] == [(b"a", b"")]
    assert db.scan("nothing").lsn >= last.lsn
    db.delete_prefix("k/")
    assert keys(db) == [b"a", b"k0", b"\xff\xff"]


@pytest.mark.parametrize("reverse", [False, True])
def test_the_pages_of_a_scan_show_one_moment(db: Client, reverse: bool) -> None:
    stored = [b"", b"a", b"a\0", b"b", b"c"]
    for key in stored:
        lsn = db.put(key, "old").lsn
    db.write(Write().delete("a").put("b", "new").put("bb", "new"))
    pages: list[Entry] = []
    while page := list(db.scan(end=None, after=pages[-1].key if pages else None, limit=2, reverse=reverse, at_lsn=lsn)):
        pages += page
    assert [(entry.key, entry.value) for entry in pages] == [(key, b"old") for key in sorted(stored, reverse=reverse)]
    assert keys(db, "b", after="", reverse=reverse) == ([] if reverse else [b"b", b"bb"])
    assert [entry.value for entry in db.get_many(["a", "b", "bb"], at_lsn=lsn)] == [b"old", b"old"]
    assert db.get("a", at_lsn=lsn) and not db.get("a")


def test_a_scan_that_is_left_early_ends(db: Client) -> None:
    for number in range(40):
        db.put(f"k/{number:02}", bytes(1 << 20))
    # A node allows 256 open scans, and would end them by itself after 60 s.
    for _ in range(300):
        assert next(db.scan("k/", timeout=30)).key == b"k/00"


def test_a_watch_continues_a_scan(db: Client) -> None:
    db.put("k/0", "0")
    start = db.scan("k/").lsn
    first = db.write(Write().put("k/1", "1", ttl=3600).put("other", "").delete("k/0"))
    db.increment("k/n", 7)
    db.delete_prefix("k/")
    end = db.put("other", "").lsn
    changes = db.watch("k/", after=start, until=end)
    change = next(changes)
    assert (change.lsn, change.commit_time, changes.lsn) == (first.lsn, first.commit_time, first.lsn)
    put, delete = change.operations
    assert isinstance(put, Put) and put.ttl and timedelta(minutes=58) < put.ttl <= timedelta(hours=1)
    assert delete == Delete(b"k/0")
    assert [change.operations for change in changes] == [(Put(b"k/n", b"7", None),), (DeleteRange(b"k/", b"k0"),)]
    assert changes.lsn == end
    assert list(db.watch(after=end, until=end)) == []


def test_a_poll_times_out_and_misses_nothing(db: Client) -> None:
    with db.watch("k/") as changes:
        assert changes.poll(0.05) is None
        written = [db.put("k/1", str(number)).lsn for number in range(50)]
        # The watch may have received a change meanwhile, but it has not returned it.
        assert changes.lsn < written[0]
        assert next(changes).lsn == written[0]
        assert [until(lambda: changes.poll(0)).lsn for _ in written[1:]] == written[1:]
        assert (changes.poll(0.05), changes.closed) == (None, False)
    assert (changes.poll(3600), changes.closed) == (None, True)
    with pytest.raises(NeverRetry, match="stop polling"):
        changes.poll(3600)


def test_readers_that_share_a_scan_or_a_watch_get_each_result_once(db: Client) -> None:
    start = db.put("start", "").lsn
    written = [db.put(f"k/{number:02}", bytes(70_000)).lsn for number in range(40)]
    entries, changes = db.scan("k/"), db.watch("k/", after=start, until=written[-1])
    with ThreadPoolExecutor(4) as threads:
        scanned = threads.map(lambda _: [entry.version for entry in entries], range(4))
        assert sorted(itertools.chain(*scanned)) == written
        watched = threads.map(lambda _: [change.lsn for change in changes], range(4))
        assert sorted(itertools.chain(*watched)) == written


def test_closing_ends_a_watch_of_another_thread(db: Client) -> None:
    closed, abandoned = db.watch("quiet/"), db.watch("quiet/")
    with ThreadPoolExecutor() as threads:
        results = [threads.submit(list, changes) for changes in (closed, abandoned)]
        db.put("other", "")
        closed.close()
        assert results[0].result(TIMEOUT) == []
        db.close()
        assert isinstance(results[1].exception(TIMEOUT), NeverRetry)
    with pytest.raises(NeverRetry, match="closed"):
        db.get("a")


def test_both_clients_have_the_same_calls() -> None:
    def calls(kind: type) -> dict[str, object]:
        members = {name: getattr(kind, name) for name in dir(kind) if not name.startswith("_")}
        return {name: callable(each) and parameters(each) for name, each in members.items()}

    def parameters(call: Callable[..., object]) -> list[inspect.Parameter]:
        # The function of a transaction is async only for the async client.
        found = inspect.signature(call).parameters.values()
        return [each.replace(annotation=Callable) if each.name == "function" else each for each in found]

    assert inspect.signature(Client) == inspect.signature(mainstay_client.AsyncClient)
    for name in ("Client", "Changes", "Lease", "Lock", "Transaction"):
        assert calls(getattr(mainstay_client, name)) == calls(getattr(mainstay_client, f"Async{name}"))


def test_an_override_of_write_or_get_many_covers_the_shorter_calls(empty: Cluster) -> None:
    seen = []

    class Recording(Client):
        def write(self, write: Write, **options: Any) -> Any:
            seen.append(options)
            return super().write(write, **options)

        def get_many(self, keys: Any, **options: Any) -> list[Entry]:
            seen.append(options)
            return super().get_many([f"app/{key}" for key in keys], **options)

    given: dict[str, Any] = {"ack": "replicated", "timeout": TIMEOUT}
    with Recording(empty.endpoints, timeout=TIMEOUT) as db, db.lock("lock", 60), db.lease(60) as lease:
        db.delete("app/a", **given)
        db.delete_prefix("app/", **given)
        db.put("app/a", "1", lease=lease, **given)
        assert db.increment("app/n", 2, **given) == 2
        assert db.get("a", timeout=TIMEOUT)
    assert seen == [given] * 4 + [{"timeout": TIMEOUT}]


def test_the_other_methods_that_build_on_a_public_one_call_it(empty: Cluster) -> None:
    with Client(empty.endpoints, timeout=TIMEOUT) as db:
        lsn = db.put("a", "1").lsn
        uses: list[tuple[object, str, Callable[[Any], object]]] = [
            (Write(), "delete_range", lambda write: write.delete_prefix("a")),
            (db.watch(after=lsn - 1, until=lsn), "close", list),
            (db.watch(), "close", lambda changes: changes.__exit__()),
            (db, "close", lambda client: client.__exit__()),
        ]
        for target, name, use in uses:
            with mock.patch.object(target, name, wraps=getattr(target, name)) as method:
                use(target)
            method.assert_called_once()


def test_an_async_subclass_can_build_get_many_and_write_on_the_shorter_calls(empty: Cluster) -> None:
    class Counting(mainstay_client.AsyncClient):
        async def write(self, write: Write, **options: Any) -> Any:
            await self.increment("batches")
            return await super().write(write, **options)

        async def get_many(self, keys: Any, **options: Any) -> list[Entry]:
            return [entry for key in keys if (entry := await self.get(key))]

    async def main() -> list[Entry]:
        async with Counting(empty.endpoints, timeout=TIMEOUT) as db:
            await db.write(Write().put("a", "1"))
            return await db.get_many(["batches"])

    assert [entry.value for entry in asyncio.run(main())] == [b"1"]


def test_an_async_program_uses_threads(db: Client) -> None:
    async def count() -> list[int]:
        return await asyncio.gather(*(asyncio.to_thread(db.increment, "n") for _ in range(50)))

    assert sorted(asyncio.run(count())) == list(range(1, 51))
