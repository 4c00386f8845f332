#!/usr/bin/env python3
"""Runs the usual operations of two Python clients at a replica: aetcd over gRPC, and etcd3gw over JSON.

    pip install aetcd etcd3gw && cargo build && tests/etcd/python_clients.py
"""

import asyncio
import signal

from cluster import PATIENCE_S, cluster, passed, primary, lacks

try:
    import aetcd
    import etcd3gw
except ImportError:
    lacks("the Python packages aetcd and etcd3gw")


def over_json(client):
    client.put("json/a", "1")
    assert client.get("json/a") == [b"1"]
    assert client.create("json/b", "2") and not client.create("json/b", "3")
    assert client.replace("json/a", "1", "4") and not client.replace("json/a", "1", "5")
    listed = client.get_prefix("json/", sort_order="descend", sort_target="key")
    assert [(value, key["version"]) for value, key in listed] == [(b"2", "1"), (b"4", "2")], listed

    events, cancel = client.watch_prefix("json/", start_revision=int(listed[1][1]["mod_revision"]))
    lease = client.lease(600)
    client.put("json/c", "6", lease)
    assert lease.refresh() == 600 and 0 < lease.ttl() <= 600 and lease.keys() == [b"json/c"]
    lease.revoke()
    seen = [(event.get("type", "PUT"), event["kv"]["key"]) for _, event in zip(range(3), events)]
    assert seen == [("PUT", b"json/a"), ("PUT", b"json/c"), ("DELETE", b"json/c")], seen
    cancel()

    with client.lock("job", 600) as lock:
        assert lock.is_acquired() and not client.lock("job", 600).acquire()
    assert client.lock("job", 600).acquire()
    assert client.delete_prefix("json/") and not client.delete("json/a")
    assert len(client.members()) == 3
    passed("etcd3gw: keys, transactions, watches, leases, locks and members")


async def over_grpc(host, port, nodes):
    async with aetcd.Client(host, port) as client:
        await client.put(b"grpc/a", b"1")
        assert (await client.put(b"grpc/a", b"2", prev_kv=True)).prev_kv.value == b"1"
        assert await client.replace(b"grpc/a", b"2", b"3") and not await client.replace(b"grpc/a", b"2", b"4")
        assert [(kv.value, kv.version) for kv in await client.get_prefix(b"grpc/")] == [(b"3", 3)]
        assert (await client.delete_prefix(b"grpc/")).deleted == 1
        async with client.lock(b"lock", 600) as lock:
            assert await lock.is_acquired()
        assert len([member async for member in client.members()]) == 3
        passed("aetcd: keys, transactions, locks and members")

        events = aiter(await client.watch_prefix(b"service/"))
        lease = await client.lease(600)
        await client.put(b"service/1", b"up", lease=lease.id)
        nodes[0].kill()
        await asyncio.to_thread(primary, nodes)
        assert (await lease.refresh()).TTL == 600
        await lease.revoke()
        assert [(await anext(events)).kind for _ in range(2)] == [aetcd.EventKind.PUT, aetcd.EventKind.DELETE]
        passed("aetcd: a watch and a lease outlast the primary")


def main():
    # A missing event would block forever.
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(PATIENCE_S)
    with cluster() as (_, nodes):
        first = primary(nodes)
        nodes.sort(key=lambda node: node is not first)
        host, port = nodes[1].etcd.split(":")
        over_json(etcd3gw.client(host, int(port)))
        asyncio.run(over_grpc(host, int(port), nodes))


if __name__ == "__main__":
    main()
