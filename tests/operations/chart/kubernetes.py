"""Runs a real Kubernetes with one node, and with Tenure as its store.

It changes nothing outside its own namespaces: it has no uplink, and the root file system, the
cgroups and the kernel's global settings are read-only. All its processes end with the first one.

So memory limits are not enforced, and neither are network policies. The working directory holds
all state, and each program's output is in `log`.
"""

import contextlib
import json
import os
import pathlib
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time

import images

TOOLS = images.ROOT / "target/tools/kubernetes"
PLUGINS = TOOLS / "debian/usr/lib/cni"
TOOL_PATH = [TOOLS / it for it in ("bin", "debian/bin", "debian/usr/bin", "debian/usr/sbin")]
INSTALLED_PROGRAMS = """kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl coredns
    helm containerd ctr runc busybox nft""".split()
SYSTEM_PROGRAMS = "bash ip ldd mount nsenter openssl setpriv unshare".split()
# `sh` is the first process, because it reaps the orphans that containerd leaves.
UNSHARE = [
    *"setpriv --pdeathsig KILL".split(),
    *"unshare --net --mount --pid --uts --ipc --fork --kill-child --mount-proc".split(),
    *["sh", "-c", 'trap exit TERM; "$@" & wait $!', "sh"],
]

NODE = "10.77.0.1"
POD_NETWORK = "10.77.0.0/24"
# A deleted claim does not give its volume back, so each new claim uses one up.
VOLUMES = 30
# The limit of every command and wait, in seconds. It only ends a run that hangs.
TIMEOUT = 300


def run(*words, **options):
    """Runs a command that must succeed, and returns its standard output."""
    command = [str(word) for word in words]
    done = subprocess.run(command, text=True, capture_output=True, timeout=TIMEOUT, **options)
    assert done.returncode == 0, f"`{' '.join(command)}` exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def succeeds(*words):
    return subprocess.run(words, capture_output=True, timeout=TIMEOUT).returncode == 0


def until(condition, what):
    """Waits until the condition returns a true value, and returns it."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {TIMEOUT} s for {what}"
        time.sleep(1)
    return result


def start(program, *words, **options):
    with open(f"log/{pathlib.Path(program).name}.log", "w") as log:
        subprocess.Popen([program, *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)


def write_json(name, value):
    pathlib.Path(name).write_text(json.dumps(value))


def apply(*objects):
    run("kubectl", "apply", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def get(*words):
    return json.loads(run("kubectl", "get", "--output=json", *words))


def define_type(group, kind):
    """Adds a custom resource type that accepts any content."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": group,
        "scope": "Namespaced",
        "names": {"kind": kind, "plural": plural},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    header = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    apply({**header, "metadata": {"name": f"{plural}.{group}"}, "spec": spec})
    until(lambda: succeeds("kubectl", "get", plural), f"the type {kind}")


def first_pid(process):
    """Returns the first process in the namespaces of a command that was started with UNSHARE."""
    children = pathlib.Path(f"/proc/{process.pid}/task/{process.pid}/children")
    return int(until(children.read_text, "the namespaces"))


def end(process):
    """Ends all processes in those namespaces, and waits until they are gone."""
    if process.poll() is None:
        os.kill(first_pid(process), signal.SIGTERM)
    process.wait()


def find_missing():
    """Returns what this machine lacks. The tools must already be on the PATH."""
    missing = [f"the program {it}" for it in SYSTEM_PROGRAMS if not shutil.which(it)]

    tools = [it for it in INSTALLED_PROGRAMS if not shutil.which(it)]
    if not (PLUGINS / "bridge").exists():
        tools.append("the CNI plugins")
    if tools:
        missing.append(f"{', '.join(tools)}: run tests/operations/chart/install-tools")

    if os.geteuid() != 0:
        missing.append("root")
    if missing:
        return missing

    if not succeeds(*UNSHARE, "true"):
        return ["the right to create namespaces, which a container usually lacks"]

    features = {
        "bridges and veth devices": "ip link add type bridge && ip link add type veth",
        "br_netfilter": "test -e /proc/sys/net/bridge/bridge-nf-call-iptables",
        "nftables with NAT": "nft 'add table t; add chain t c { type nat hook postrouting priority 0; masquerade; }'",
        "overlayfs": "grep -qw overlay /proc/filesystems",
    }
    return [f"{name} in the kernel" for name, probe in features.items() if not succeeds(*UNSHARE, "sh", "-c", probe)]


def cover(path, content):
    """Hides a file of the machine behind a plain file with this content."""
    file = pathlib.Path("covers", pathlib.Path(path).name)
    file.write_text(content)
    run("mount", "--bind", file, path)


def confine_mounts(state):
    run("mount", "--bind", state, state)
    os.chdir(state)
    for name in ("cgroups", "cni", "covers", "images", "log", "runc", "tmp", "var-lib", "volumes"):
        os.mkdir(name)

    # A new sysfs shows the devices of this network namespace, but hides the cgroups.
    run("mount", "--rbind", "/sys/fs/cgroup", "cgroups")
    run("mount", "-t", "sysfs", "-o", "ro", "sysfs", "/sys")
    run("mount", "--rbind", "cgroups", "/sys/fs/cgroup")
    for line in pathlib.Path("/proc/mounts").read_text().splitlines():
        _, point, kind, *_ = line.split()
        if kind in ("cgroup", "cgroup2"):
            run("mount", "-o", "remount,bind,ro", point)
    for point in ("/proc/sys/vm", "/proc/sys/kernel", "/proc/sys/fs"):
        run("mount", "--bind", "-o", "ro", point, point)

    # The kubelet insists on these values, which would hold for the whole machine.
    cover("/proc/sys/kernel/panic", "10\n")
    cover("/proc/sys/kernel/panic_on_oops", "1\n")
    cover("/proc/sys/vm/overcommit_memory", "1\n")

    # The pods request much more memory than they use here, so the node claims to have 64 GiB.
    memory = pathlib.Path("/proc/meminfo").read_text()
    cover("/proc/meminfo", re.sub(r"MemTotal: +\d+", f"MemTotal: {64 << 20}", memory))

    for point in ("/run", "/dev/shm"):
        run("mount", "-t", "tmpfs", "tmpfs", point)
    run("mount", "--bind", "log", "/var/log")
    run("mount", "--bind", "var-lib", "/var/lib")
    run("mount", "-o", "remount,bind,ro", "/")
    run("mount", "--make-rshared", "/")


def create_network():
    socket.sethostname("node")
    run("ip", "link", "set", "lo", "up")

    # Without its own MAC address, the bridge borrows a pod's, and DNS fails when that pod ends.
    run("ip", "link", "add", "pods", "address", "02:00:00:00:00:01", "type", "bridge")
    run("ip", "address", "add", f"{NODE}/24", "dev", "pods")
    run("ip", "link", "set", "pods", "up")
    run("ip", "route", "add", "default", "dev", "pods")

    # These two settings belong to the network namespace.
    for name in ("ipv4/ip_forward", "bridge/bridge-nf-call-iptables"):
        pathlib.Path("/proc/sys/net", name).write_text("1")


def start_control_plane(binary, kubeconfig):
    certificate = f"-x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=node -addext subjectAltName=IP:{NODE}"
    run("openssl", "req", *certificate.split(), "-keyout", "api.key", "-out", "api.crt")
    token = secrets.token_hex(16)
    pathlib.Path("tokens.csv").write_text(f"{token},admin,1,system:masters\n")

    server = [f"--server=https://{NODE}:6443", "--certificate-authority=api.crt"]
    run("kubectl", "config", "set-cluster", "here", *server)
    run("kubectl", "config", "set-credentials", "admin", f"--token={token}")
    run("kubectl", "config", "set-context", "here", "--cluster=here", "--user=admin")
    run("kubectl", "config", "use-context", "here")

    start(binary, "serve", "--data-dir=store", "--listen=127.0.0.1:12379")
    start(
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:12379",
        f"--advertise-address={NODE}",
        "--tls-cert-file=api.crt",
        "--tls-private-key-file=api.key",
        "--token-auth-file=tokens.csv",
        "--service-account-key-file=api.key",
        "--service-account-signing-key-file=api.key",
        "--service-account-issuer=https://node",
        "--service-cluster-ip-range=10.78.0.0/24",
        "--kubelet-preferred-address-types=InternalIP",
    )
    until(lambda: succeeds("kubectl", "get", "--raw=/readyz"), "the API server")

    start(
        "kube-controller-manager",
        f"--kubeconfig={kubeconfig}",
        "--leader-elect=false",
        "--service-account-private-key-file=api.key",
        "--root-ca-file=api.crt",
        "--node-monitor-grace-period=5m",
        "--flex-volume-plugin-dir=/var/lib/kubelet/plugins",
    )
    start("kube-scheduler", f"--kubeconfig={kubeconfig}", "--leader-elect=false")


def start_containerd(state):
    # In this mode, runc accepts that it cannot create cgroups.
    runc = state / "runc/without-cgroups"
    runc.write_text(f'#!/bin/sh\nexec {shutil.which("runc")} --rootless=true "$@"\n')
    runc.chmod(0o755)

    routes = [{"dst": "0.0.0.0/0", "gw": NODE}]
    addresses = {"type": "host-local", "subnet": POD_NETWORK, "gateway": NODE, "routes": routes}
    bridge = {"type": "bridge", "bridge": "pods", "hairpinMode": True, "ipam": addresses}
    write_json("cni/10-pods.conflist", {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})

    settings = f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "pause:1"
        disable_cgroup = true
        disable_apparmor = true
        restrict_oom_score_adj = true
        cni = {{bin_dir = "{PLUGINS}", conf_dir = "{state}/cni"}}
        containerd.runtimes.runc = {{runtime_type = "io.containerd.runc.v2", options = {{BinaryName = "{runc}"}}}}
    """
    pathlib.Path("containerd.toml").write_text(settings)
    start("containerd", "--config=containerd.toml")
    until(lambda: succeeds("ctr", "version"), "containerd")


def import_image(tags, fill):
    """Gives the node an image. `fill` gets its empty root directory, and returns its settings."""
    root = pathlib.Path("images", tags[0].partition(":")[0]).resolve()
    root.mkdir()
    file = images.archive(root, tags, fill(root))
    run("ctr", "--namespace=k8s.io", "images", "import", file)

    file.unlink()
    shutil.rmtree(root)


def start_node(kubeconfig):
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "featureGates": {"KubeletInUserNamespace": True},
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "makeIPTablesUtilChains": False,
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"nodefs.available": "0%"},
        "volumePluginDir": "/var/lib/kubelet/plugins",
        "clusterDNS": [NODE],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
    }
    write_json("kubelet.json", settings)
    start("kubelet", "--config=kubelet.json", f"--kubeconfig={kubeconfig}", f"--node-ip={NODE}")

    start(
        "kube-proxy",
        f"--kubeconfig={kubeconfig}",
        "--proxy-mode=nftables",
        f"--cluster-cidr={POD_NETWORK}",
        "--conntrack-max-per-core=0",
        "--oom-score-adj=0",
    )

    # kubeadm sets the same TTL and cache. A replaced pod's name is stale for that long.
    zone = f""". {{
        bind {NODE}
        kubernetes cluster.local {{
            kubeconfig {kubeconfig} here
            ttl 30
        }}
        cache 30
    }}"""
    pathlib.Path("Corefile").write_text(zone)
    start("coredns", "-conf", "Corefile")


def create_volumes(state):
    """Creates a stock of volumes, because nothing provisions them."""
    any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    volumes = []
    for number in range(VOLUMES):
        path = state / "volumes" / str(number)
        path.mkdir()
        spec = {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        }
        metadata = {"name": f"volume-{number}"}
        volumes.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
    apply(*volumes)


def bring_up(state, binary):
    """Starts the cluster in `state`, which becomes the working directory. HOME, KUBECONFIG and
    TMPDIR must point into it."""
    assert os.getppid() == 1, "only call this below UNSHARE"
    confine_mounts(state)
    create_network()

    kubeconfig = os.environ["KUBECONFIG"]
    start_control_plane(binary, kubeconfig)
    start_containerd(state)
    import_image(["pause:1"], images.pause)
    start_node(kubeconfig)
    create_volumes(state)

    until(lambda: succeeds("kubectl", "wait", "--for=condition=Ready", "--timeout=1s", "node/node"), "the node")


def print_pods():
    """Prints the state and the newest log lines of all pods, to explain a failure."""
    with contextlib.suppress(AssertionError, subprocess.TimeoutExpired):
        print(run("kubectl", "get", "pods", "--output=wide"), run("kubectl", "events", "--types=Warning"), sep="\n")
        for pod in run("kubectl", "get", "pods", "--output=name").split():
            print(f"--- {pod}", flush=True)
            subprocess.run(["kubectl", "logs", "--all-containers", "--tail=30", pod], stderr=sys.stdout)
