"""Runs the checks that the arguments name. Later ones use the objects of earlier ones; run.sh has the order."""

import json
import os
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

from api import Refused, call, delete, follow, get, merge, post, status, until

NAMESPACES = "/api/v1/namespaces"
MAPS = f"{NAMESPACES}/bulk/configmaps"
SECRETS = f"{NAMESPACES}/bulk/secrets"
EVENTS = f"{NAMESPACES}/bulk/events"
PODS = f"{NAMESPACES}/apps/pods"
DEPLOYMENTS = "/apis/apps/v1/namespaces/apps/deployments"
WIDGETS = "/apis/example.com/v1/namespaces/doomed/widgets"
SAVED = Path(os.environ["KUBECONFIG"]).with_name("saved.json")


def same(found, expected):
    assert found == expected, f"expected {expected}, found {found}"


def each(work, items):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, items))


def items(path):
    return get(path)["items"]


def names(path):
    return [item["metadata"]["name"] for item in items(path)]


def version(answer):
    return answer["metadata"]["resourceVersion"]


def between_compactions(check):
    """Repeats a check whose revision was compacted meanwhile. That takes only seconds here."""

    def repeated():
        for _ in range(20):
            try:
                return check()
            except Refused as e:
                if e.code != 410:
                    raise
        return check()

    return repeated


def create():
    each(lambda name: post(NAMESPACES, name), ["bulk", "doomed", "apps", "watched"])
    for path, field, count in [(MAPS, "data", 400), (SECRETS, "stringData", 200)]:
        expected = [f"n{i:03}" for i in range(count)]
        each(lambda name: post(path, name, **{field: {"name": name}}), expected)
        same(names(path), expected)


def events():
    for name in ["a", "b", "c"]:
        post(EVENTS, name, involvedObject={"namespace": "bulk"})


def events_expire():
    until(lambda: names(EVENTS), [])


@between_compactions
def pages():
    """All pages show the state at the first one, although the objects change."""
    expected = items(SECRETS)
    page = get(f"{SECRETS}?limit=45")
    found = page["items"]
    while token := page["metadata"].get("continue"):
        same(page["metadata"]["remainingItemCount"], len(expected) - len(found))
        delete(f"{SECRETS}/{expected[len(found)]['metadata']['name']}")
        post(SECRETS, f"z{uuid.uuid4()}")
        page = get(f"{SECRETS}?limit=45&continue={token}")
        found += page["items"]
    same(found, expected)


def patch():
    each(lambda name: merge(f"{MAPS}/{name}", metadata={"labels": {"patched": "yes"}}), names(MAPS))
    same(len(items(f"{MAPS}?labelSelector=patched")), 400)


def conflict():
    stale = get(f"{MAPS}/n001")
    merge(f"{MAPS}/n001", data={"name": "newer"})
    same(status(call, "PUT", f"{MAPS}/n001", stale), 409)


def parallel_updates():
    each(lambda i: merge(f"{MAPS}/n002", data={f"writer{i}": "done"}), range(24))
    same(len(get(f"{MAPS}/n002")["data"]), 25)


@between_compactions
def watch():
    """A watch reports each change once and in order, whether it starts before or after the changes."""
    path = f"{NAMESPACES}/watched/secrets"
    start = version(post(path, str(uuid.uuid4())))
    live = follow(path, start)
    expected = []
    for name in [str(uuid.uuid4()) for _ in range(10)]:
        post(path, name)
        merge(f"{path}/{name}", stringData={"a": "b"})
        delete(f"{path}/{name}")
        expected += [("ADDED", name), ("MODIFIED", name), ("DELETED", name)]
    for stream in [live, follow(path, start)]:
        same(list(islice(stream, len(expected))), expected)


def apply():
    def by(manager, data):
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "applied"}, "data": data}
        return call("PATCH", f"{NAMESPACES}/doomed/configmaps/applied?fieldManager={manager}", body, "apply-patch+yaml")

    by("first", {"one": "1"})
    same(by("second", {"two": "2"})["data"], {"one": "1", "two": "2"})
    same(status(by, "second", {"one": "9"}), 409)


def custom_objects():
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}}
    spec = {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "widgets.example.com", spec=spec)
    until(lambda: status(get, WIDGETS), 200)
    each(lambda i: post(WIDGETS, f"w{i}", apiVersion="example.com/v1", kind="Widget", size=i), range(5))
    merge(f"{WIDGETS}/w1", size=10)
    delete(f"{WIDGETS}/w2")
    same([widget["size"] for widget in items(WIDGETS)], [0, 10, 3, 4])


def leases():
    path = "/apis/coordination.k8s.io/v1/namespaces/doomed/leases"
    post(path, "node")
    for second in range(10):
        spec = {"renewTime": f"2030-01-01T00:00:0{second}.000000Z"}
        merge(f"{path}/node", spec=spec)
        same(get(f"{path}/node")["spec"], spec)


def controllers():
    until(lambda: names(f"{NAMESPACES}/apps/serviceaccounts"), ["default"])
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "none:1"}]}}
    post(DEPLOYMENTS, "web", spec={"replicas": 3, "selector": {"matchLabels": labels}, "template": template})
    until(lambda: len(names(PODS)), 3)


def scale(replicas):
    merge(f"{DEPLOYMENTS}/web", spec={"replicas": replicas})
    until(lambda: len(names(PODS)), replicas)


def deployment():
    # The controller waits five seconds before it starts with this.
    delete(f"{NAMESPACES}/doomed")
    scale(5)
    merge(f"{DEPLOYMENTS}/web", spec={"template": {"spec": {"containers": [{"name": "web", "image": "none:2"}]}}})
    until(lambda: len(names("/apis/apps/v1/namespaces/apps/replicasets")), 2)
    delete(f"{DEPLOYMENTS}/web")
    until(lambda: names(PODS), [])


def namespace_deletion():
    until(lambda: status(get, f"{NAMESPACES}/doomed"), 404)
    same(names(WIDGETS), [])


def delete_many():
    delete(f"{MAPS}?fieldSelector=metadata.name!%3Dn001")
    same(names(MAPS), ["n001"])


def compaction():
    page = get(f"{SECRETS}?limit=1")
    merge(f"{SECRETS}/n000", stringData={"changed": version(page)})
    until(lambda: status(get, f"{SECRETS}?limit=1&continue={page['metadata']['continue']}"), 410)
    same(status(get, f"{SECRETS}?resourceVersion={version(page)}&resourceVersionMatch=Exact"), 410)


def compacted_watch():
    same(status(lambda: next(follow(SECRETS, version(get(f"{SECRETS}/n001"))))), 410)


def reads_from_cache():
    """With correct progress messages, the apiserver answers a consistent list without reading it from the store."""

    def cached():
        name = "apiserver_watch_cache_consistent_read_total"
        parts = [name, 'resource="secrets"', 'fallback="false"', 'success="true"']
        return sum(float(line.split()[-1]) for line in get("/metrics").splitlines() if all(p in line for p in parts))

    def is_cached():
        before = cached()
        # Only a progress message tells the cache of the secrets about this revision.
        merge(f"{MAPS}/n001", data={"name": str(uuid.uuid4())})
        get(SECRETS)
        return cached() > before

    until(is_cached, True)


def newest_revision():
    print(version(get(NAMESPACES)))


def before_undo():
    delete(f"{NAMESPACES}/doomed/configmaps/applied")
    post(f"{NAMESPACES}/doomed/configmaps", "mistake")
    until(lambda: names(f"{NAMESPACES}/doomed/configmaps?resourceVersion=0"), ["mistake"])


def after_undo():
    until(lambda: names(f"{NAMESPACES}/doomed/configmaps?resourceVersion=0"), ["applied"])
    same(merge(f"{NAMESPACES}/doomed/configmaps/applied", data={"two": None})["data"], {"one": "1"})


def everything():
    return [items(f"/api/v1/{kind}") for kind in ["namespaces", "configmaps", "secrets", "serviceaccounts", "services"]]


def before_crash():
    SAVED.write_text(json.dumps(everything()))


def after_crash():
    same(everything(), json.loads(SAVED.read_text()))


def before_accident():
    # Not the pods: a controller can replace them while only some of its caches have seen the restore.
    SAVED.write_text(json.dumps({SECRETS: items(SECRETS), WIDGETS: items(WIDGETS)}))


def accident():
    delete(SECRETS)
    post(SECRETS, "undone")
    merge(f"{WIDGETS}/w0", size=99)
    scale(0)
    until(lambda: names(f"{SECRETS}?resourceVersion=0"), ["undone"])


def caches_after_restore():
    for path, expected in json.loads(SAVED.read_text()).items():
        # Version 0 returns what the cache has, without asking the store.
        until(lambda: items(f"{path}?resourceVersion=0"), expected)
        same(items(path), expected)
    compacted_watch()


def controllers_after_restore():
    """With a stale cache, the controller would not know the restored pods, and add four."""
    same(get(f"{DEPLOYMENTS}/web")["spec"]["replicas"], 3)
    until(lambda: len(names(PODS)), 3)
    scale(4)
    until(lambda: get(f"{DEPLOYMENTS}/web")["status"].get("replicas"), 4)


for argument in sys.argv[1:]:
    began = time.monotonic()
    globals()[argument]()
    print(f"ok {argument} ({time.monotonic() - began:.1f} s)", flush=True)
