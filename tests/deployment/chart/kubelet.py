"""Stands in for the kubelets, DNS and kube-proxy of a cluster that has no container runtime.

Usage: kubelet.py DIRECTORY TRUED

Runs the pods of the namespace `git` as local processes. Each pod has its own address on the bridge
`pods`. Each container has its user, its volumes and a read-only root with this machine's /usr and
the binary TRUED. Images, resource limits, liveness probes and network policies are not applied.

DIRECTORY has the cluster's `ca.crt` and `admin.token`. This program adds `logs/POD`, and `pids/POD`
for nsenter. The ports of Services that have a cluster IP are forwarded from 127.0.0.1.
"""

import base64
import itertools
import json
import os
import random
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

DIRECTORY = Path(sys.argv[1])
TRUED = sys.argv[2]
HOST = "10.67.0.1"
NAMESPACE = "git"
CORE = f"api/v1/namespaces/{NAMESPACE}"
PERIOD = 0.5

tls = ssl.create_default_context(cafile=DIRECTORY / "ca.crt")
http = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
addresses = itertools.count(2)
# The Secrets and ConfigMaps by kind and name, and the ready endpoints by Service port.
files = {}
backends = {}


def api(path, method="GET", body=None):
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    token = (DIRECTORY / "admin.token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": content_type}
    request = urllib.request.Request(
        f"https://{HOST}:6443/{path}", body and json.dumps(body).encode(), headers, method=method
    )
    with http.open(request) as response:
        return json.load(response)


def start_thread(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def write(path, content):
    if not path.exists() or path.read_bytes() != content:
        new = path.with_name(f".{path.name}")
        new.write_bytes(content)
        new.rename(path)


class Pod:
    def __init__(self, manifest):
        self.manifest = manifest
        self.spec = manifest["spec"]
        self.name = manifest["metadata"]["name"]
        self.uid = manifest["metadata"]["uid"]
        self.directory = DIRECTORY / "pods" / self.uid
        self.number = next(addresses)
        self.address = f"10.67.0.{self.number}"
        self.deleted = threading.Event()
        self.volumes = {}
        self.reported = None

    def run(self):
        try:
            self.connect()
            self.report("Pending")
            self.volumes = {volume["name"]: self.create_volume(volume) for volume in self.spec["volumes"]}
            for container in self.spec.get("initContainers", []):
                while not self.deleted.is_set() and self.run_container(container, "Pending") != 0:
                    time.sleep(1)
            (container,) = self.spec["containers"]
            phase = "Succeeded"
            while not self.deleted.is_set():
                code = self.run_container(container, "Running")
                if self.spec["restartPolicy"] == "Never":
                    phase = "Failed" if code else "Succeeded"
                    break
                time.sleep(1)
            self.sandbox.kill()
            self.report(phase)
            self.deleted.wait()
            with suppress(urllib.error.HTTPError):
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
                api(f"{CORE}/pods/{self.name}", "DELETE", options)
        except Exception:
            traceback.print_exc()

    def connect(self):
        command = ["unshare", "--net", "--uts", "sh", "-c", f"hostname {self.name}; echo; exec sleep infinity"]
        self.sandbox = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.sandbox.stdout.readline()
        self.enter = ["nsenter", f"--target={self.sandbox.pid}", "--net", "--uts"]
        outside = f"link add pod{self.number} up master pods type veth peer eth0 netns {self.sandbox.pid}"
        inside = f"link set lo up\nlink set eth0 up\naddress add {self.address}/24 dev eth0"
        subprocess.run(["ip", *outside.split()], check=True)
        subprocess.run([*self.enter, "ip", "-batch", "-"], input=inside.encode(), check=True)

    def create_volume(self, volume):
        path = self.directory / volume["name"]
        if claim := volume.get("persistentVolumeClaim"):
            claim = api(f"{CORE}/persistentvolumeclaims/{claim['claimName']}")
            path = DIRECTORY / "claims" / claim["metadata"]["uid"]
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2775)
        for source in volume.get("projected", {}).get("sources", []):
            if token := source.get("serviceAccountToken"):
                account = f"{CORE}/serviceaccounts/{self.spec['serviceAccountName']}/token"
                write(path / token["path"], api(account, "POST", {"spec": {}})["status"]["token"].encode())
        return path

    def update_volumes(self):
        for volume in self.spec["volumes"]:
            for source in volume.get("projected", {}).get("sources", [volume]):
                content = {}
                if "secret" in source:
                    content = files.get(("secrets", source["secret"]["secretName"]), {})
                elif "configMap" in source:
                    content = files.get(("configmaps", source["configMap"]["name"]), {})
                for name, value in content.items():
                    write(self.volumes[volume["name"]] / name, value)

    def environment(self, container):
        variables = {
            "PATH": "/run/bin:/usr/bin:/bin",
            "HOME": "/var/lib/trued",
            "KUBERNETES_SERVICE_HOST": HOST,
            "KUBERNETES_SERVICE_PORT": "6443",
            # The test finds its processes by this variable.
            "TRUED_TEST_WORK": os.environ["TRUED_TEST_WORK"],
        }
        for variable in container["env"]:
            value = variable.get("value", "")
            if "valueFrom" in variable:
                section, field = variable["valueFrom"]["fieldRef"]["fieldPath"].split(".")
                value = self.manifest[section][field]
            variables[variable["name"]] = value
        return [f"{name}={value}" for name, value in variables.items()]

    def start_container(self, container):
        mounts = [f"{self.volumes[mount['name']]}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"
                  for mount in container["volumeMounts"]]
        security = self.spec["securityContext"]
        command = [
            *self.enter, "unshare", "--mount", "sh", Path(__file__).with_name("run-container.sh"),
            DIRECTORY, TRUED, f"{security['runAsUser']}:{security['runAsGroup']}", " ".join(mounts),
            "env", "-i", *self.environment(container), *container["command"], *container.get("args", []),
        ]
        with open(DIRECTORY / "logs" / self.name, "ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        write(DIRECTORY / "pids" / self.name, str(process.pid).encode())
        return process

    def run_container(self, container, phase):
        self.update_volumes()
        process = self.start_container(container)
        probe = container.get("readinessProbe", {})
        first_probe = time.monotonic() + probe.get("initialDelaySeconds", 0)
        # Like a kubelet, this tolerates a few failures of a pod that is ready.
        tolerance = 0
        while process.poll() is None and not self.deleted.wait(PERIOD):
            self.update_volumes()
            if probe and time.monotonic() >= first_probe:
                tolerance = probe["failureThreshold"] if self.probe(container, probe) else tolerance - 1
            self.report(phase, tolerance > 0)
        if process.poll() is None:
            time.sleep(container.get("lifecycle", {}).get("preStop", {}).get("sleep", {}).get("seconds", 0))
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(self.spec["terminationGracePeriodSeconds"])
            process.kill()
        self.report(phase)
        print(f"{self.name}/{container['name']} exited with {process.wait()}", flush=True)
        return process.returncode

    def probe(self, container, probe):
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        requests = [container[kind]["httpGet"] for kind in ("startupProbe", "livenessProbe", "readinessProbe")]
        try:
            for port, path in {(ports[request["port"]], request["path"]) for request in requests}:
                http.open(f"http://{self.address}:{port}{path}", timeout=probe["timeoutSeconds"]).close()
        except OSError:
            return False
        return True

    def report(self, phase, is_ready=False):
        ready = {"type": "Ready", "status": str(is_ready)}
        status = {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": [ready]}
        if status != self.reported:
            with suppress(OSError):
                api(f"{CORE}/pods/{self.name}/status", "PATCH", {"metadata": {"uid": self.uid}, "status": status})
                self.reported = status


def copy(source, destination):
    with suppress(OSError):
        while data := source.recv(65536):
            destination.sendall(data)
    with suppress(OSError):
        destination.shutdown(socket.SHUT_WR)


def forward(client, port):
    with client, suppress(OSError, IndexError), socket.create_connection(random.choice(backends[port])) as server:
        start_thread(copy, client, server)
        copy(server, client)


def listen(port):
    with socket.create_server(("127.0.0.1", port)) as listener:
        while True:
            start_thread(forward, listener.accept()[0], port)


def update_network():
    slices = api(f"apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")["items"]
    hosts = ["127.0.0.1 localhost"]
    for service in api(f"{CORE}/services")["items"]:
        name = service["metadata"]["name"]
        ready = [(endpoint, item["ports"])
                 for item in slices if item["metadata"]["labels"]["kubernetes.io/service-name"] == name
                 for endpoint in item["endpoints"] or [] if endpoint["conditions"]["ready"]]
        if service["spec"]["clusterIP"] == "None":
            hosts += [f"{pod['addresses'][0]} {pod['hostname']}.{name}.{NAMESPACE}.svc" for pod, _ in ready]
            continue
        for port in service["spec"]["ports"]:
            is_new = port["port"] not in backends
            backends[port["port"]] = [(pod["addresses"][0], target["port"])
                                      for pod, targets in ready for target in targets if target["name"] == port["name"]]
            if is_new:
                start_thread(listen, port["port"])
    write(DIRECTORY / "dns" / "hosts", "\n".join([*hosts, ""]).encode())


def update_files():
    for kind, decode in ("secrets", base64.b64decode), ("configmaps", str.encode):
        for item in api(f"{CORE}/{kind}?labelSelector=owner!=helm")["items"]:
            files[kind, item["metadata"]["name"]] = {name: decode(text) for name, text in item.get("data", {}).items()}


def main():
    for name in "logs", "pids", "dns", "root":
        (DIRECTORY / name).mkdir()
    pods = {}
    while True:
        manifests = api(f"{CORE}/pods")["items"]
        update_files()
        update_network()
        for manifest in manifests:
            uid = manifest["metadata"]["uid"]
            if "nodeName" in manifest["spec"] and uid not in pods:
                pods[uid] = Pod(manifest)
                start_thread(pods[uid].run)
        wanted = {manifest["metadata"]["uid"] for manifest in manifests if "deletionTimestamp" not in manifest["metadata"]}
        for uid in pods.keys() - wanted:
            pods[uid].deleted.set()
        time.sleep(PERIOD)


main()
