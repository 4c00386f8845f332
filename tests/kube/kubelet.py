"""Plays the scheduler and the kubelet for the pods of the release `orders`: kubelet.py DIR

Each container is a local process with the pod's command and environment. Only addresses and paths differ: each pod has a
loopback address of its own, and its volumes are in DIR. DIR/image contains the binary.

The machine of a pod is dead while the file DIR/POD.dead exists. DIR/stops gets a line for each node that is stopped, with the
other pods that are down at that moment. DIR/POD.exec runs a command with the environment of the pod's node.
"""

import base64
import datetime
import http.client
import os
import random
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path

import api

DIR = Path(sys.argv[1])
PODS = "/api/v1/namespaces/default/pods"
NETWORK = f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}"
# The certificates do not name these addresses. A kubelet does not check the certificate of a probe either.
PROBE_TLS = ssl._create_unverified_context()
end = threading.Event()
down = set()
# The UID of each claim by its name. A new claim gets an empty volume.
claims = {}


def kill(process):
    """Ends a process together with its children, as the end of a container does."""
    try:
        os.killpg(process.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    process.wait()


def reconnect():
    """Lets the next request of this thread open a connection, because the apiserver closes idle ones."""
    api.local.connection.close()


def expand(text, variables):
    """Replaces $(NAME) and $$ as Kubernetes does in commands and variables."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda m: variables.get(m[1], m[0]) if m[1] else "$", text)


class Pod:
    def __init__(self, pod):
        self.name, self.uid, self.spec = pod["metadata"]["name"], pod["metadata"]["uid"], pod["spec"]
        self.number = pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"]
        self.ip = f"{NETWORK}.{self.number}"
        self.root = DIR / self.name
        self.node = self.spec["containers"][0]
        self.processes = {}
        self.is_ready = None
        self.is_deleted = threading.Event()
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def mount(self):
        for mount in self.node["volumeMounts"]:
            path = self.root / mount["mountPath"].lstrip("/")
            volume = next(v for v in self.spec["volumes"] if v["name"] == mount["name"])
            if "persistentVolumeClaim" in volume:
                name = volume["persistentVolumeClaim"]["claimName"]
                uid = api.get(f"/api/v1/namespaces/default/persistentvolumeclaims/{name}")["metadata"]["uid"]
                if claims.setdefault(name, uid) != uid:
                    claims[name] = uid
                    shutil.rmtree(path)
            path.mkdir(parents=True, exist_ok=True)
            if "secret" in volume:
                for name, data in api.get(f"/api/v1/namespaces/default/secrets/{volume['secret']['secretName']}")["data"].items():
                    (path / name).write_bytes(base64.b64decode(data))
                    (path / name).chmod(0o600)
            if "projected" in volume:
                account = f"/api/v1/namespaces/default/serviceaccounts/{self.spec['serviceAccountName']}/token"
                (path / "token").write_text(api.call("POST", account, {"spec": {}})["status"]["token"])
                (path / "ca.crt").write_text((DIR / "apiserver.crt").read_text())

    def localize(self, value):
        value = re.sub(r"0\.0\.0\.0|127\.0\.0\.1", self.ip, value)
        value = re.sub(r"orders-(\d+|#)\.orders(\.default\.svc)?", NETWORK + r".\1", value)
        value = re.sub(r"^/(?=data|tls|account)", f"{self.root}/", value)
        value = value.replace("/proc/1/fd/2", str(DIR / f"{self.name}.log"))
        return value.replace("https://kubernetes.default.svc", api.CLUSTER["server"])

    def environment(self, container):
        variables = {}
        for variable in container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            fields = {"metadata.name": self.name, "spec.nodeName": f"machine-{self.number}"}
            value = fields.get(field, self.number) if field else variable["value"]
            variables[variable["name"]] = expand(value, variables)
        path = f"{DIR}/image:{os.environ['PATH']}"
        return {"PATH": path, **{name: self.localize(value) for name, value in variables.items()}}

    def execute(self, container, command):
        directory = self.localize(container.get("workingDir", str(self.root)))
        with open(DIR / f"{self.name}.log", "a") as log:
            return subprocess.Popen(
                command, env=self.environment(container), cwd=directory, stdout=log, stderr=log, start_new_session=True
            )

    def is_dead(self):
        return (DIR / f"{self.name}.dead").exists() or end.is_set()

    def kill_all(self):
        for process in self.processes.values():
            kill(process)
        self.processes.clear()
        down.add(self.name)

    def start_containers(self):
        for container in self.spec["containers"]:
            old = self.processes.get(container["name"])
            if old and old.poll() is None:
                continue
            if old:
                print(f"{self.name}: {container['name']} has ended with {old.returncode}", flush=True)
                kill(old)
            command = [expand(word, self.environment(container)) for word in container.get("command", ["mainstay", "server"])]
            self.processes[container["name"]] = self.execute(container, command)
        down.discard(self.name)

    def probe(self):
        wanted = self.node["readinessProbe"]["httpGet"]
        port = next(p["containerPort"] for p in self.node["ports"] if p["name"] == wanted["port"])
        assert wanted["scheme"] == "HTTPS"
        connection = http.client.HTTPSConnection(self.ip, port, context=PROBE_TLS, timeout=5)
        try:
            connection.request("GET", wanted["path"])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def report(self, is_ready):
        if is_ready == self.is_ready:
            return
        self.is_ready = is_ready
        # Dated back, so that the controller does not wait for minReadySeconds.
        since = datetime.datetime.now(datetime.timezone.utc) - datetime.timedelta(minutes=1)
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": since.strftime("%Y-%m-%dT%H:%M:%SZ")}
        reconnect()
        api.merge(f"{PODS}/{self.name}/status", status={"phase": "Running", "podIP": self.ip, "conditions": [ready]})

    def wait(self, process):
        while process.poll() is None and not self.is_dead():
            time.sleep(0.05)

    def stop(self):
        node = self.processes[self.node["name"]]
        for process in self.processes.values():
            if process is not node:
                process.terminate()
        if "lifecycle" in self.node:
            self.processes["hook"] = self.execute(self.node, self.node["lifecycle"]["preStop"]["exec"]["command"])
            self.wait(self.processes["hook"])
        with open(DIR / "stops", "a") as stops:
            print(self.name, *sorted(down), file=stops)
        down.add(self.name)
        node.terminate()
        for process in self.processes.values():
            self.wait(process)

    def run(self):
        try:
            api.post(f"{PODS}/{self.name}/binding", self.name, target={"name": f"machine-{self.number}"})
            self.mount()
            variables = [f"{name}={value}" for name, value in self.environment(self.node).items()]
            (DIR / f"{self.name}.exec").write_text(f'exec env -i {shlex.join(variables)} "$@"')
            while not self.is_deleted.is_set() and not end.is_set():
                self.kill_all() if self.is_dead() else self.start_containers()
                self.report(bool(self.processes) and self.probe())
                self.is_deleted.wait(1 if self.is_ready else 0.3)
            if self.processes and not self.is_dead():
                self.stop()
        finally:
            self.kill_all()
        if not end.is_set():
            reconnect()
            api.call("DELETE", f"{PODS}/{self.name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})


signal.signal(signal.SIGTERM, lambda *_: end.set())
pods = {}
try:
    while not end.wait(0.3):
        for pod in api.get(f"{PODS}?labelSelector=app.kubernetes.io/instance=orders,apps.kubernetes.io/pod-index")["items"]:
            uid = pod["metadata"]["uid"]
            if "deletionTimestamp" not in pod["metadata"]:
                pods[uid] = pods.get(uid) or Pod(pod)
            elif uid in pods:
                pods[uid].is_deleted.set()
finally:
    end.set()
