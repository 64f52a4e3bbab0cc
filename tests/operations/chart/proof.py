"""Follows the chart's README on a real Kubernetes, while an application holds a lock and pays.

The proof runs each block of commands as it is printed, and fails if it has neither run nor excused
one. It needs root, the binary in the variable TENURE, a Python with Tenure's client, PostgreSQL, and
the programs of `install-tools`. kubernetes.py explains how it is confined.

A run takes about ten minutes. The application keeps the client's default timeouts, so a machine
that stalls for 5 s fails the proof.
"""

import argparse
import base64
import contextlib
import http.client
import importlib.util
import json
import os
import pathlib
import re
import secrets
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request

import images
import kubernetes
from kubernetes import NODE, TIMEOUT, get, run, succeeds, until

POSTGRES = max(pathlib.Path("/usr/lib/postgresql").glob("*/bin"), default=None)
MEMBERS = ["tenure-0", "tenure-1", "tenure-2"]
RELEASE = "--selector=app.kubernetes.io/instance=tenure"
ROLLOUT = ["kubectl", "rollout", "status", "statefulset/tenure"]
SERVICE = "https://tenure.default.svc:2379"
# The address of a pod or of a service.
IP_ADDRESS = re.compile(r"10\.7[78]\.0\.\d+")


class Terminal:
    """Runs commands in the user's directory. Variables last from one block to the next."""

    def __init__(self, directory):
        self.directory = directory
        # Only the application's calls must succeed within the default timeout.
        self.variables = {**os.environ, "clone": str(directory / "clone"), "TENURE_COMMAND_TIMEOUT": "60s"}

    def run(self, commands):
        """Returns the output of the commands, which must all succeed."""
        saved = self.directory / ".variables"
        script = f"set -ae -o pipefail\n{commands}\nenv --null > {saved}"

        # A pipe would stay open as long as a command in the background.
        with tempfile.TemporaryFile("a+") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            try:
                bash = ["bash", "-c", script]
                code = subprocess.call(bash, cwd=self.directory, env=self.variables, timeout=TIMEOUT, **streams)
            except subprocess.TimeoutExpired:
                code = "a timeout"
            log.seek(0)
            output = log.read()
        assert code == 0, f"these commands ended with {code}:\n{commands}\n{output}"

        self.variables = dict(pair.split("=", 1) for pair in saved.read_text().split("\0")[:-1])
        return output


class Document:
    """The blocks of commands in a Markdown text, of which each must be run or excused."""

    def __init__(self, text, terminal):
        self.terminal = terminal
        self.blocks = re.findall(r"^ *```\w*\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL)
        self.unused = set(self.blocks)

    def take(self, phrase):
        found = [block for block in self.blocks if phrase in block]
        assert len(found) == 1, f"{len(found)} blocks contain `{phrase}`"
        self.unused.discard(found[0])
        return found[0]

    def run(self, phrase):
        """Runs the only block that contains the phrase, and returns its output."""
        return self.terminal.run(self.take(phrase))

    def excuse(self, phrase, reason):
        self.take(phrase)
        print(f"not run: `{phrase}`, because {reason}")


class Shop:
    """Reads the events of the application in shop.py."""

    def events(self, kind):
        lines = run("kubectl", "logs", "deployment/shop").splitlines()
        events = [json.loads(line) for line in lines if line.startswith("{")]
        return [it for it in events if it["event"] == kind]

    def await_payment(self):
        """Waits for a second new payment. The fenced write after the first has then succeeded."""
        now = time.time()
        until(lambda: sum(it["time"] > now for it in self.events("paid")) >= 2, "the application to pay")

    def assert_undisturbed(self):
        self.await_payment()
        assert not self.events("failed"), f"calls have failed: {self.events('failed')}"
        assert len(self.events("locked")) == 1, f"the lock was lost: {self.events('locked')}"

        (pod,) = get("pods", "--selector=app=shop")["items"]
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, "the application has crashed"

    def paid_keys(self):
        return [it["key"] for it in self.events("paid")]

    def repeat(self, keys):
        """Repeats the payments, and returns the keys of those that ran."""
        command = ["kubectl", "exec", "--stdin", "deployment/shop", "--", "python", "/shop.py", "repeat"]
        return run(*command, input="\n".join(keys)).split()

    def assert_remembered(self, keys):
        # The new key shows that a payment that runs would be noticed.
        new = f"new-{secrets.token_hex(8)}"
        ran = self.repeat([*keys, new])
        assert ran == [new], f"{len(ran) - 1} of {len(keys)} payments ran again: {ran[:10]}"


class Database:
    """A PostgreSQL server on the node. Pods reach it only with TLS and a password."""

    def __init__(self):
        directory = pathlib.Path("postgres").resolve()
        directory.mkdir()
        shutil.chown(directory, "postgres")
        account = {"user": "postgres", "cwd": directory}
        run(POSTGRES / "initdb", "--auth=trust", "--no-sync", "--no-locale", "--encoding=UTF8", ".", **account)
        (directory / "pg_hba.conf").write_text("host all all 127.0.0.1/32 trust\nhostssl all all all scram-sha-256\n")

        new = "openssl req -x509 -newkey rsa:2048 -nodes -days 2"
        server = f"-addext subjectAltName=IP:{NODE} -addext basicConstraints=CA:FALSE -CA ca.crt -CAkey ca.key"
        run(*f"{new} -subj /CN=authority -keyout ca.key -out ca.crt".split(), **account)
        run(*f"{new} -subj /CN=database -keyout server.key -out server.crt {server}".split(), **account)
        self.authority = directory / "ca.crt"

        kubernetes.start(POSTGRES / "postgres", "-D.", "-h*", "-k.", "-l", "-F", **account)
        until(lambda: succeeds(POSTGRES / "pg_isready", "--host=127.0.0.1"), "PostgreSQL")

    def query(self, name, sql):
        url = f"postgres://{name}@127.0.0.1/{name}"
        return run(POSTGRES / "psql", "-XAt", "--set=ON_ERROR_STOP=1", url, input=sql).strip()

    def create(self, name):
        """Creates a database and its owner, and returns its URL for pods."""
        self.query("postgres", f"create user {name} password 'secret'; create database {name} owner {name};")
        return f"postgres://{name}:secret@{NODE}/{name}"


def pods(component):
    return get("pods", f"{RELEASE},app.kubernetes.io/component={component}")["items"]


def is_ready(pod):
    conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def delete_pods(*selection):
    """Deletes pods, given by names or by a selector, and waits until they are gone.

    The wait of kubectl 1.34 can mistake a successor for the pod of the same name, and then never ends:
    https://github.com/kubernetes/kubernetes/issues/135562
    """

    def uids(*words):
        return set(run("kubectl", "get", "pods", *words, "--output=custom-columns=:metadata.uid").split())

    old = uids(*selection)
    assert old, f"no pod matches {selection}"

    run("kubectl", "delete", "pods", "--wait=false", *selection)
    until(lambda: old.isdisjoint(uids()), "the deleted pods to end")


def await_failed_restore():
    """Waits until the restore of the newest spec has failed."""

    def has_failed():
        newest = get("statefulset/tenure")["spec"]["template"]["spec"]["initContainers"][0]["env"]
        for pod in pods("member"):
            if pod["spec"]["initContainers"][0]["env"] == newest:
                return any(it["restartCount"] for it in pod["status"].get("initContainerStatuses", []))
        return False

    until(has_failed, "the restore to fail")


def refusal(*words):
    """Runs a command that must fail, and returns its error."""
    done = subprocess.run(words, text=True, capture_output=True, timeout=TIMEOUT)
    assert done.returncode, f"this was not refused: {words}"
    return done.stderr


def service_address():
    return get("service/tenure")["spec"]["clusterIP"]


def await_service():
    """Waits until the service accepts connections, which is a moment after a pod becomes ready."""

    def accepts():
        with contextlib.suppress(OSError), socket.create_connection((service_address(), 2379), timeout=5):
            return True
        return False

    until(accepts, "the service")


def save_secret(reference):
    """Writes one key of a secret into a file, and returns its path."""
    encoded = get("secret", reference["name"])["data"][reference["key"]]
    file = pathlib.Path("tmp", reference["key"])
    file.write_bytes(base64.b64decode(encoded))
    return file


def scrape(pod, endpoint):
    """Reads a pod's metrics as Prometheus would for this endpoint of a PodMonitor."""
    ports = {it["name"]: it["containerPort"] for it in pod["spec"]["containers"][0]["ports"]}
    connection = http.client.HTTPConnection(pod["status"]["podIP"], ports[endpoint["port"]], timeout=TIMEOUT)
    connection.connect()

    if endpoint.get("scheme") == "https":
        tls = endpoint["tlsConfig"]
        context = ssl.create_default_context(cafile=save_secret(tls["ca"]["secret"]))
        context.load_cert_chain(save_secret(tls["cert"]["secret"]), save_secret(tls["keySecret"]))
        connection.sock = context.wrap_socket(connection.sock, server_hostname=tls["serverName"])

    with contextlib.closing(connection):
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()


def fetch(url, context=None):
    with urllib.request.urlopen(url, timeout=TIMEOUT, context=context) as response:
        return response.read().decode()


def await_backup(fetch_path):
    """Waits until a verified backup has every write up to now."""
    now = time.time() * 1000

    def is_complete(backup):
        is_verified = int(backup.get("verified_unix_ms", 0)) and not backup.get("verification_error")
        return is_verified and int(backup.get("stored_unix_ms", 0)) > now

    def backups():
        return json.loads(fetch_path("/v1/status")).get("backups", [])

    until(lambda: any(map(is_complete, backups())), "the backup")


def assert_restore_log_holds(log):
    assert "restored" in log, f"this is not the log of a restore:\n{log}"
    untrue = re.search(r"warning|tenure (serve|etcd|certs)|--cluster|--join|new certificate", log)
    assert not untrue and not IP_ADDRESS.search(log), f"the restore's advice is not for the chart:\n{log}"


class Proof:
    """The steps in `STEPS` are one story, in which each builds on the ones before it."""

    def __init__(self, chart, directory):
        self.terminal = Terminal(directory)
        self.chart = directory / "clone/packaging/chart"
        shutil.copytree(chart, self.chart)
        self.readme = Document((chart / "README.md").read_text(), self.terminal)

        guide = (images.ROOT / "docs/operating/upgrade.md").read_text()
        section = guide.partition("\n## With the Helm chart\n")[2].partition("\n## ")[0]
        self.upgrade_guide = Document(section, self.terminal)

        self.shop = Shop()
        self.backed_up_keys = []
        self.database = Database()
        shutil.copy(self.database.authority, directory / "database-ca.crt")

    def tenure(self, *words):
        return run("tenure", *words, env=self.terminal.variables)

    def use_service(self):
        """Sends the proof's own commands to the service, because a port forward ends with its pod."""
        kubernetes.cover("/etc/hosts", f"127.0.0.1 localhost\n{service_address()} tenure.default.svc\n")
        self.terminal.variables["TENURE_ENDPOINTS"] = SERVICE

    def upgrade_command(self, values):
        return ["helm", "upgrade", "tenure", self.chart, "--reuse-values", f"--set={values}"]

    def fetch(self, path):
        directory = self.terminal.directory
        context = ssl.create_default_context(cafile=directory / "ca.crt")
        context.load_cert_chain(directory / "admin.crt", directory / "admin.key")
        return fetch(f"{SERVICE}{path}", context)

    def await_members(self):
        """Waits until all three pods are ready, and their members vote."""
        until(lambda: sum(map(is_ready, pods("member"))) == len(MEMBERS), "three ready pods")
        await_service()

        def all_vote():
            members = json.loads(self.tenure("member", "list", "--output=json"))["members"]
            voters = [it["name"] for it in members if it["role"].lower() == "voter" and it.get("started")]
            return sorted(voters) == MEMBERS and len(members) == len(MEMBERS)

        until(all_vote, "three voters")

    def assert_names_kept(self):
        listing = self.tenure("member", "list")
        assert not IP_ADDRESS.search(listing), f"the members have lost their names:\n{listing}"
        assert all(f"{name}.default.svc:2380" in listing for name in MEMBERS), listing

    def install(self):
        self.readme.excuse("docker build", "images.py builds the image from the binary")
        self.readme.run("helm install")
        self.readme.run("kubectl port-forward")

        self.use_service()
        self.await_members()

    def connect_application(self):
        self.readme.run("kind: Deployment")
        self.shop.assert_undisturbed()

    def memory_limit(self):
        return float(re.search(r"\ntenure_memory_limit_bytes (\S+)", self.fetch("/metrics"))[1])

    def raise_memory(self):
        assert self.memory_limit() == 512 << 20

        self.readme.run("settings.memory-hard-limit")

        until(lambda: self.memory_limit() == 2 << 30, "the new limit")
        self.shop.assert_undisturbed()

    def member_images(self):
        return {pod["spec"]["containers"][0]["image"] for pod in pods("member")}

    def upgrade_and_roll_back(self):
        old_images = self.member_images()
        new_chart = self.terminal.directory / "new-chart"
        shutil.copytree(self.chart, new_chart)
        text = (new_chart / "Chart.yaml").read_text()
        text = re.sub(r"(?m)^version: .*", "version: 99.0.0", text)
        (new_chart / "Chart.yaml").write_text(re.sub(r"(?m)^appVersion: .*", "appVersion: NEW", text))

        # `kubectl debug` does not pass on the command's exit code.
        await_backup(self.fetch)
        output = self.upgrade_guide.run("backup verify")
        assert "verified" in output and "error" not in output, output

        history = json.loads(run("helm", "history", "tenure", "--output=json"))
        self.terminal.variables["revision"] = str(history[-1]["revision"])
        self.terminal.variables["chart"] = str(new_chart)
        self.upgrade_guide.run("helm upgrade")
        assert self.member_images() == {"tenure:NEW"}
        self.shop.assert_undisturbed()
        self.assert_names_kept()

        self.terminal.variables["chart"] = str(self.chart)
        self.upgrade_guide.run("helm rollback")
        assert self.member_images() == old_images
        self.shop.assert_undisturbed()
        self.assert_names_kept()

    def evict(self):
        """Evicts each member as a drain would, so one of the evictions hits the leader."""
        for name in MEMBERS:
            until(lambda: get("poddisruptionbudget/tenure")["status"]["disruptionsAllowed"] == 1, "the budget")
            old = get("pod", name)["metadata"]["uid"]
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
            path = f"/api/v1/namespaces/default/pods/{name}/eviction"
            run("kubectl", "create", f"--raw={path}", "--filename=-", input=json.dumps(eviction))

            until(lambda old=old: old not in [it["metadata"]["uid"] for it in pods("member")], "the pod's end")
            self.await_members()

        self.shop.assert_undisturbed()

    def replace_volume(self):
        old = get("pvc/data-tenure-1")["spec"]["volumeName"]
        self.readme.run("kubectl delete pod tenure-1")
        self.await_members()
        assert get("pvc/data-tenure-1")["spec"]["volumeName"] != old

    def lose_volume(self):
        self.replace_volume()
        self.shop.assert_undisturbed()
        self.assert_names_kept()

    def lose_backup_volume(self):
        old = get("pvc/tenure-backup")["spec"]["volumeName"]

        self.readme.run("kubectl delete pvc tenure-backup")

        assert get("pvc/tenure-backup")["spec"]["volumeName"] != old
        await_backup(self.fetch)
        self.shop.assert_undisturbed()

    def upgrade_while_member_is_down(self):
        # On a cordoned node, the pod's successor stays pending.
        (node,) = [it["metadata"]["name"] for it in get("nodes")["items"]]
        run("kubectl", "cordon", node)
        delete_pods("tenure-0")

        error = refusal(*self.upgrade_command("settings.label=other"))
        assert "not ready: tenure-0." in error, error

        # The override holds for one upgrade. This one replaces no pod.
        run(*self.upgrade_command(re.search(r"--set (allowOutage=\d+)", error)[1]))
        assert "not ready: tenure-0." in refusal(*self.upgrade_command("settings.label=other"))

        run("kubectl", "uncordon", node)
        self.await_members()
        self.shop.assert_undisturbed()

    def assert_relayed(self):
        key = secrets.token_hex(8)
        self.database.query(
            "shop", f"insert into tenure_outbox (queue, job_key, payload) values ('mails', '{key}', 'hi')"
        )

        until(lambda: self.database.query("shop", "select count(*) from tenure_outbox") == "0", "the relay")
        assert key in self.tenure("queue", "jobs", "mails", "--output=json")

    def relay(self):
        url = self.database.create("shop")
        self.database.query("shop", run("tenure", "guard", "sql", "postgres"))
        (self.terminal.directory / "outbox-url").write_text(f"{url}?sslmode=verify-full&sslrootcert=/database/ca.crt")

        self.readme.run("relay.secret")

        self.assert_relayed()

    def monitor(self):
        """Scrapes what the monitors describe. No operator runs, and its types have no schema here."""
        for kind in ("PodMonitor", "PrometheusRule"):
            kubernetes.define_type("monitoring.coreos.com", kind)

        self.readme.run("monitoring.podMonitor")

        for name, count, metric in [("tenure", 3, "tenure_health_level "), ("tenure-relay", 1, "tenure_relay_ready 1")]:
            spec = get("podmonitor", name)["spec"]
            (endpoint,) = spec["podMetricsEndpoints"]
            selector = ",".join(f"{key}={value}" for key, value in spec["selector"]["matchLabels"].items())
            targets = get("pods", f"--selector={selector}")["items"]
            assert len(targets) == count, f"the monitor {name} selects {len(targets)} pods"

            for pod in targets:
                assert f"\n{metric}" in scrape(pod, endpoint), f"{name} lacks {metric}"

        groups = get("prometheusrule/tenure")["spec"]["groups"]
        alerts = re.findall(r"- alert: (\w+)", (images.ROOT / "packaging/monitoring/alerts.yaml").read_text())
        assert [rule["alert"] for group in groups for rule in group["rules"]] == alerts

    def assert_recovered(self, keys):
        self.await_members()
        self.shop.await_payment()
        self.shop.assert_remembered(keys)
        self.assert_relayed()

    def delete_all_pods(self):
        keys = self.shop.paid_keys()
        delete_pods(RELEASE)
        self.assert_recovered(keys)

    def stop_and_start(self):
        keys = self.shop.paid_keys()
        self.readme.run("--set replicas=3\n")
        self.assert_recovered(keys)

    def lose_all_volumes(self):
        self.backed_up_keys = self.shop.paid_keys()
        await_backup(self.fetch)

        run("kubectl", "delete", "pvc", "--wait=false", *(f"data-{name}" for name in MEMBERS))
        delete_pods(*MEMBERS)

        def all_ask_for_restore():
            assert not any(map(is_ready, pods("member"))), "a member without data is ready to serve"
            logs = [subprocess.run(["kubectl", "logs", name], capture_output=True).stdout for name in MEMBERS]
            return all(b"tenure restore" in log for log in logs)

        until(all_ask_for_restore, "the members to ask for a restore")

    def restore(self):
        self.readme.run("kubectl delete pvc data-tenure-0")
        output = self.readme.run("restore=--replace")
        until(lambda: "RESTORED" in self.fetch("/v1/status"), "the hold")
        self.readme.run("backup resume")

        self.assert_recovered(self.backed_up_keys)
        await_backup(self.fetch)

        # The log is between the output of `kubectl wait` and that of Helm.
        assert_restore_log_holds(output.partition("condition met\n")[2].partition('Release "tenure"')[0])

    def lose_restored_volume(self):
        self.replace_volume()
        self.assert_recovered(self.backed_up_keys)
        self.assert_names_kept()

    def add_record_store(self):
        (self.terminal.directory / "url").write_text(self.database.create("records"))

        self.readme.run("recordStore.secret")

        connections = "select count(*) from pg_stat_activity where usename = 'records'"
        until(lambda: self.database.query("postgres", connections) != "0", "a connection to the record store")
        self.assert_recovered(self.backed_up_keys)

    def start_afresh(self):
        run("kubectl", "delete", "deployment/shop", "--wait=false")
        self.readme.run("helm uninstall")
        assert not get("pvc")["items"]

    def install_command(self, values):
        """Covers other values than the README's: the backup is encrypted, and TLS is off unless they set it."""
        return ["helm", "install", "tenure", self.chart, f"--set=backup.secret=key,insecure=true,{values}"]

    def correct_wrong_image(self):
        run("kubectl", "create", "secret", "generic", "key", f"--from-literal=key={secrets.token_hex(32)}")
        assert "--set insecure=true" in refusal("helm", "install", "tenure", self.chart)
        run(*self.install_command("image.repository=wrong"))
        until(lambda: len(pods("member")) == len(MEMBERS), "the pods with the wrong image")

        run(*self.upgrade_command("image.repository=tenure"))
        self.readme.run("component=member")

        assert all(map(is_ready, pods("member")))

    def prepare_restore(self):
        """Stops the cluster right after a write, as soon as the README allows it."""
        await_service()
        plain = Terminal(self.terminal.directory)
        plain.variables["TENURE_ENDPOINTS"] = f"http://{service_address()}:2379"
        await_backup(lambda path: fetch(plain.variables["TENURE_ENDPOINTS"] + path))
        plain.run("tenure put greeting hello")

        def has_caught_up():
            output = plain.run(self.readme.take("backup verify"))
            cluster, backup = map(int, re.findall(r"(?m)^revision +(\d+)", output))
            return "\nverified " in output and backup >= cluster

        until(has_caught_up, "the backup to catch up")
        run("helm", "uninstall", "tenure")
        run("kubectl", "wait", "--for=delete", f"--timeout={TIMEOUT}s", "pod", RELEASE)

    def restore_into_one_member(self):
        install = self.install_command("members=1,replicas=1,restore=--clone,tls=true,backup.certificate=tenure-backup")
        assert "belongs to a cluster of 3" in refusal(*install)

        run("kubectl", "delete", "pvc", *(f"data-{name}" for name in MEMBERS))
        run(*install)
        run(*ROLLOUT)

        # The flag was wrong, and the right one needs an empty volume.
        run(*self.upgrade_command("restore=--replace"))
        await_failed_restore()
        run("kubectl", "delete", "pvc", "data-tenure-0", "--wait=false")
        delete_pods("tenure-0")
        until(lambda: any(map(is_ready, pods("member"))), "the restored member")
        assert_restore_log_holds(run("kubectl", "logs", "tenure-0", "--container=restore"))

        delete_pods("tenure-0")
        until(lambda: any(map(is_ready, pods("member"))), "the pod's successor")
        assert "already restored" in run("kubectl", "logs", "tenure-0", "--container=restore")

        run(*self.upgrade_command("restore="))
        run(*ROLLOUT)
        await_service()

        # The certificate from the first step is still valid.
        self.use_service()
        assert self.tenure("get", "greeting") == "hello"
        self.tenure("put", "greeting", "again")

    def check_all_blocks(self):
        self.readme.excuse("backup.url=s3://", "it needs a bucket and credentials of AWS")
        unused = self.readme.unused | self.upgrade_guide.unused
        assert not unused, "these blocks were neither run nor excused:\n" + "\n".join(unused)


STEPS = [
    Proof.install,
    Proof.connect_application,
    Proof.raise_memory,
    Proof.upgrade_and_roll_back,
    Proof.evict,
    Proof.lose_volume,
    Proof.lose_backup_volume,
    Proof.upgrade_while_member_is_down,
    Proof.relay,
    Proof.monitor,
    Proof.delete_all_pods,
    Proof.stop_and_start,
    Proof.lose_all_volumes,
    Proof.restore,
    Proof.lose_restored_volume,
    Proof.add_record_store,
    Proof.start_afresh,
    Proof.correct_wrong_image,
    Proof.prepare_restore,
    Proof.restore_into_one_member,
    Proof.check_all_blocks,
]


def run_inside(arguments):
    began = time.monotonic()
    state, binary = arguments.inside, shutil.which("tenure")
    kubernetes.bring_up(state, binary)

    version = run(binary, "--version").split()[1]
    kubernetes.import_image([f"tenure:{version}", "tenure:NEW"], lambda root: images.tenure(root, binary))
    kubernetes.import_image(["shop:1"], images.shop)
    print(f"Kubernetes is ready after {time.monotonic() - began:.0f} s", flush=True)

    if arguments.up:
        signal.pause()

    directory = state / "user"
    directory.mkdir()
    proof = Proof(arguments.chart, directory)
    for step in STEPS:
        step_began = time.monotonic()
        try:
            step(proof)
        except Exception:
            kubernetes.print_pods()
            print(f"FAIL {step.__name__}", flush=True)
            raise
        print(f"ok      {step.__name__} in {time.monotonic() - step_began:.0f} s", flush=True)
    print(f"{len(STEPS)} passed in {time.monotonic() - began:.0f} s")


def find_missing():
    missing = kubernetes.find_missing()
    if not os.path.isfile(os.environ.get("TENURE", "")):
        missing.append("the path of the binary in the variable TENURE")
    if not POSTGRES:
        missing.append("PostgreSQL in /usr/lib/postgresql")
    if not all(map(importlib.util.find_spec, ("tenure", "h11"))):
        missing.append("a Python with Tenure's client")
    return missing


def run_outside(arguments):
    os.environ["PATH"] = os.pathsep.join([*map(str, kubernetes.TOOL_PATH), os.environ["PATH"]])
    if missing := find_missing():
        sys.exit("\n".join(f"error: this proof needs {it}" for it in missing))

    state = pathlib.Path(tempfile.mkdtemp(prefix="tenure-chart-"))
    # PostgreSQL runs as its own user.
    state.chmod(0o755)
    (state / "bin").mkdir()
    shutil.copy(os.environ["TENURE"], state / "bin/tenure")

    # No variable of the caller may point a command at a real cluster, or at a proxy.
    variables = {
        "PATH": f"{state}/bin:{os.environ['PATH']}",
        "KUBECONFIG": f"{state}/kubeconfig",
        "HOME": str(state),
        "TMPDIR": f"{state}/tmp",
    }
    flags = [f"--chart={arguments.chart.resolve()}", *(["--up"] if arguments.up else []), f"--inside={state}"]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    process = subprocess.Popen(
        [*kubernetes.UNSHARE, sys.executable, __file__, *flags], env=variables, start_new_session=True
    )
    try:
        if arguments.up:
            settings = shlex.join(f"{name}={value}" for name, value in variables.items())
            enter = f"nsenter --all --target {kubernetes.first_pid(process)} env -i -C {state} {settings} bash"
            print(f"Ctrl-C ends Kubernetes. When it is ready, enter it with:\n  {enter}", flush=True)
        code = process.wait()
    except KeyboardInterrupt:
        code = 0 if arguments.up else 1
    finally:
        kubernetes.end(process)

    if code:
        logs = shutil.copytree(state / "log", f"{state}-log", symlinks=True)
        print(f"The logs of Kubernetes and its pods are in {logs}")
    shutil.rmtree(state)
    sys.exit(code)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    chart = images.ROOT / "packaging/chart"
    parser.add_argument("--chart", type=pathlib.Path, default=chart, metavar="DIR", help="test a copy of the chart")
    parser.add_argument("--up", action="store_true", help="only start Kubernetes, to try things by hand")
    parser.add_argument("--inside", type=pathlib.Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()

    if arguments.inside:
        run_inside(arguments)
    else:
        run_outside(arguments)


main()
