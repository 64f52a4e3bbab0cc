"""The alert rules and the dashboard, evaluated by promtool.

Every test starts from the metrics of three real members, so a rule or a panel that names a metric
or a label which the members do not have fails here. A test of an alert then changes a few series.
"""

import json
import pathlib
import re
import subprocess
import sys
import urllib.request

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "harness"))
import launch

ROOT = pathlib.Path(__file__).parents[3]
RULES = ROOT / "packaging/monitoring/alerts.yaml"
ALERTS = dict(re.findall(r"- alert: (\w+).*?runbook_url: (\S+)", RULES.read_text(), re.DOTALL))
# Each series has one sample per minute. Alerts are read after the last one.
MINUTES = 40
RUNNING_JOBS = 'tenure_queue_jobs{.*state="leased"'


def problem(kind):
    return {f'tenure_health_problems{{kind="{kind}"': 1}


def per_minute(increase):
    return f"0+{increase}x{MINUTES}"


# For each alert, the changes that must fire it: a pattern of series, and their new values.
CAUSES = {
    "TenureClusterDown": {"up{": 0},
    "TenureUnavailable": {"tenure_health_level": 3},
    "TenureMemberWithoutMajority": problem("NO_MAJORITY"),
    "TenureMemberUnreachable": {'up{.*"n1"': 0},
    "TenureMemberDownOrBehind": problem("BEHIND"),
    "TenureFrequentElections": {"etcd_server_leader_changes_seen_total": per_minute(1)},
    "TenureFirstStartWaits": problem("FIRST_START"),
    "TenureRejoinRefused": problem("REJOIN_REFUSED"),
    "TenureHistoriesForked": problem("FORKED"),
    "TenureDuplicateMember": problem("DUPLICATE_MEMBER"),
    "TenureSecondCluster": problem("SECOND_CLUSTER"),
    "TenureMemberDiverged": problem("DIVERGED"),
    "TenureStatesDiffer": problem("STATES_DIFFER"),
    "TenureDiskLow": problem("DISK_LOW"),
    "TenureDiskFull": problem("NOSPACE"),
    "TenureDiskSlow": problem("SLOW_DISK"),
    "TenureLogIncomplete": problem("LOG_INCOMPLETE"),
    "TenureCertificateExpiring": problem("CERT_EXPIRING"),
    "TenureCertificateExpired": problem("CERT_EXPIRED"),
    "TenureAuditLogFails": problem("AUDIT_LOG"),
    "TenureAlarm": problem("CLOCK_SKEW"),
    "TenureNotFounded": problem("NOT_FOUNDED"),
    "TenureRestoreWaits": problem("AWAITING_MEMBERS"),
    "TenureRestoreHoldsWork": problem("RESTORED"),
    "TenureRolledBack": problem("ROLLED_BACK"),
    "TenureBackupForked": problem("BACKUP_FORKED"),
    "TenureOldClusterServes": problem("OLD_CLUSTER"),
    "TenureSettling": problem("SETTLING"),
    "TenureBackupStale": problem("BACKUP_STALE"),
    "TenureBackupFailed": problem("BACKUP_FAILED"),
    "TenureStoreUnavailable": problem("STORE_UNAVAILABLE"),
    "TenureStoreStalled": problem("STORE_STALLED"),
    "TenureMemoryFilling": problem("MEMORY_FILLING"),
    "TenureMemoryFullSoon": {"tenure_memory_level": 1, "tenure_memory_full_in_seconds": 600},
    "TenureMemoryFull": problem("MEMORY_DATA_REFUSED"),
    "TenureRequestIdsFull": problem("REQUEST_IDS_FULL"),
    "TenureBuffersFull": {"tenure_buffer_refused_total": per_minute(1)},
    "TenureLockWaitsLong": {r'tenure_lock_wait_seconds_bucket{le="\+Inf"': per_minute(1)},
    "TenureDeadlocks": {"tenure_lock_deadlocks_total": per_minute(1)},
    "TenureQueueStuck": {"tenure_job_oldest_ready_seconds": per_minute(60)},
    "TenureQueueWithoutWorker": {RUNNING_JOBS: 0},
    "TenureJobsFailing": {"tenure_jobs_failing": 1},
    "TenureDeadJobs": {'tenure_jobs{state="dead"': 1},
    "TenureJobsStopped": {"tenure_jobs_stopped": 1},
    "TenureUnknownOutcomes": {"tenure_idempotency_undecided": 1},
    "TenureCrashed": {'tenure_crashed{kind="service"': 1},
    "TenureRelayDown": {"tenure_relay_ready": 0},
    "TenureRelayBehind": {"tenure_relay_oldest_due_seconds": per_minute(60)},
    "TenureRelayRefusedRows": {"tenure_relay_refused_rows": 1},
    "TenureNativeRequestsFail": {'grpc_server_handled_total{grpc_code="Unavailable".*"tenure.v1': per_minute(1)},
    "TenureEtcdRequestsFail": {'grpc_server_handled_total{grpc_code="Unavailable".*"etcdserverpb': per_minute(1)},
    "TenureZooKeeperSlow": {"tenure_zookeeper_request(s|_seconds)_total": per_minute(60)},
    "TenureZooKeeperConnectionsRefused": {"tenure_zookeeper_connections_refused_total": per_minute(1)},
    "TenureConsulRequestsFail": {'tenure_consul_requests_total{code="5xx"': per_minute(1)},
}


class Member(launch.Member):
    LISTENERS = ["--listen", "--zookeeper", "--consul", "--dns"]


class Cluster(launch.Cluster):
    MEMBER = Member


@pytest.fixture(scope="module")
def healthy():
    """The value of each series that Prometheus would scrape from a healthy cluster."""
    with Cluster(3) as cluster:
        for path in "v1/kv:put", "v3/kv/put":
            urllib.request.urlopen(f"http://{cluster[0].endpoint}/{path}", b'{"key": "YQ=="}', launch.WAIT).close()
        calls = {
            "backups:report": {"name": "offsite", "lag_ms": 700, "verification_error": ""},
            "queues:enqueue": {"queue": "mails", "jobs": [{"payload": "to=ada"}, {"payload": "to=bob"}]},
            "queues:receive": {"queues": ["mails"], "worker": "busy", "visibility_ms": 3_600_000},
        }
        for call, fields in calls.items():
            body, headers = json.dumps(fields).encode(), {"content-type": "application/json"}
            request = urllib.request.Request(f"http://{cluster[0].endpoint}/v1/{call}", body, headers)
            urllib.request.urlopen(request, timeout=launch.WAIT).close()

        def scrape():
            pages = {member.name: "up 1\n" + member.read("metrics") for member in cluster}
            lines = "\ntenure_health_level 0\n", "\ntenure_backup_lag_seconds{", '"mails",state="leased"} 1\n'
            return all(line in page for page in pages.values() for line in lines) and pages

        pages = launch.until(scrape, "all members to be healthy")
        with launch.Relay(cluster[0]) as relay:
            relay_page = "up 1\n" + relay.read("metrics")

    series = {}
    for instance in "r0", "r1":
        for name, value in re.findall(r"^(\w+) (\S+)$", relay_page, re.MULTILINE):
            series[f'{name}{{job="tenure-relay",instance="{instance}"}}'] = value
    for member, page in pages.items():
        # A member estimates this only after its state has grown for a while.
        page += "tenure_memory_full_in_seconds 1000000\n"
        # A member lists a status code only after a call has ended with it.
        page += "".join(re.findall(r"^grpc_server_handled_total.*\n", page, re.MULTILINE)).replace("OK", "Unavailable")
        for name, labels, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", page, re.MULTILINE):
            series[f'{name}{{{labels}{labels and ","}job="tenure",instance="{member}"}}'] = value
    return series


def changed(series, changes):
    series = dict(series)
    for pattern, values in changes.items():
        names = [name for name in series if re.match(pattern, name)]
        assert names, f"no member has a series {pattern}"
        series.update(dict.fromkeys(names, values))
    return series


def check(directory, series, queries, rules=(RULES,)):
    """Fails unless each of the queries has a result after the last minute."""
    inputs = [{"series": name, "values": it if "x" in str(it) else f"{it}+0x{MINUTES}"} for name, it in series.items()]
    one = [{"labels": "{}", "value": 1}]
    tests = [{"expr": f"count({it}) > bool 0", "eval_time": f"{MINUTES}m", "exp_samples": one} for it in queries]
    file = directory / "test.json"
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": tests}
    file.write_text(json.dumps({"rule_files": [str(it) for it in rules], "tests": [test]}))
    result = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_a_healthy_cluster_has_no_alert(healthy, tmp_path):
    check(tmp_path, healthy, ["absent(ALERTS)"])


@pytest.mark.parametrize("alert", ALERTS)
def test_each_alert_fires(healthy, tmp_path, alert):
    check(tmp_path, changed(healthy, CAUSES[alert]), [f'ALERTS{{alertname="{alert}", alertstate="firing"}}'])


@pytest.mark.parametrize(
    ("alert", "total", "of_queue", "value"),
    [
        ("TenureQueueStuck", "tenure_job_oldest_ready_seconds", "tenure_queue_oldest_ready_seconds", 1000),
        ("TenureJobsFailing", "tenure_jobs_failing", "tenure_queue_jobs_failing", 1),
        ("TenureDeadJobs", 'tenure_jobs{state="dead"', 'tenure_queue_jobs{.*state="dead"', 1),
    ],
)
def test_a_queue_alert_names_the_queue_if_it_has_metrics(healthy, tmp_path, alert, total, of_queue, value):
    named, unnamed = (f'ALERTS{{alertname="{alert}", alertstate="firing", queue="{it}"}}' for it in ("mails", ""))
    series = changed(healthy, {total: value, of_queue: value})
    check(tmp_path, series, [named, f"absent({unnamed})"])
    beyond_the_limit = changed(series, {total: 2 * value})
    check(tmp_path, beyond_the_limit, [named, unnamed])
    hidden = {name: it for name, it in series.items() if not name.startswith("tenure_queue_")}
    check(tmp_path, hidden, [unnamed])


HARMLESS_QUEUES = {
    "empty": {"tenure_queue_jobs{": 0},
    "paused": {"tenure_queue_paused": 1},
    "rate-limited": {"tenure_queue_receivers": 1},
    "jobs end between scrapes": {"tenure_queue_jobs_done_total": per_minute(1)},
    "attempts fail between scrapes": {"tenure_queue_attempts_failed_total": per_minute(1)},
    "short deployment": {
        RUNNING_JOBS: f"1x10 0x3 1x{MINUTES}",
        "tenure_(queue_)?jobs_failing": f"0x10 9x5 0x{MINUTES}",
    },
    "one member is behind": {RUNNING_JOBS + '.*"n[12]"': 1},
}


@pytest.mark.parametrize("case", HARMLESS_QUEUES)
def test_a_queue_may_have_no_running_job_without_an_alert(healthy, tmp_path, case):
    queues = {name: it for name, it in healthy.items() if name.startswith(("tenure_queue_", "tenure_job"))}
    series = changed(queues, {RUNNING_JOBS: 0} | HARMLESS_QUEUES[case])
    check(tmp_path, series, ['absent_over_time(ALERTS{alertstate="firing"}[1h])'])


def test_one_working_relay_is_enough(healthy, tmp_path):
    stuck = {'tenure_relay_ready.*"r0"': 0, 'tenure_relay_(oldest_due_seconds|refused_rows).*"r0"': 1000}
    check(tmp_path, changed(healthy, stuck), ["absent(ALERTS)"])


def test_a_relay_that_is_only_ready_now_and_then_is_behind(healthy, tmp_path):
    flapping = {"tenure_relay_ready": "0x2 1 " * MINUTES, "tenure_relay_oldest_due_seconds": 7200}
    check(tmp_path, changed(healthy, flapping), ['ALERTS{alertname="TenureRelayBehind", alertstate="firing"}'])


def test_relays_that_have_vanished_or_never_started_are_down(healthy, tmp_path):
    firing = ['ALERTS{alertname="TenureRelayDown", alertstate="firing"}']
    check(tmp_path, changed(healthy, {'.*job="tenure-relay"': "1x10 stale"}), firing)

    without_metrics = {name: it for name, it in healthy.items() if not name.startswith("tenure_relay_")}
    check(tmp_path, changed(without_metrics, {'up{job="tenure-relay"': 0}), firing)


def test_a_successful_repair_fires_no_alert(healthy, tmp_path):
    damaged = {'tenure_health_problems{kind="FILE_DAMAGED"': f"0x{MINUTES - 3} 1 1 0"}
    repaired = {"tenure_repaired_files_total": f"0x{MINUTES - 1} 1"}
    check(tmp_path, changed(healthy, damaged | repaired), ['absent_over_time(ALERTS{alertstate="firing"}[1h])'])


def test_each_kind_of_problem_has_an_alert(healthy, tmp_path):
    kinds = set(re.findall(r'tenure_health_problems{kind="(\w+)"', "".join(healthy)))
    queries = [f'ALERTS{{kind="{kind}", alertstate="firing"}}' for kind in kinds]
    check(tmp_path, changed(healthy, {"tenure_health_problems": 1}), queries)


def test_each_alert_links_to_a_section_of_the_manual():
    for link in ALERTS.values():
        file, anchor = link.split("#")
        headings = re.findall(r"^#+ (.+)$", (ROOT / file).read_text(), re.MULTILINE)
        assert anchor in [re.sub(r"[^\w -]", "", it).lower().replace(" ", "-") for it in headings], link


def test_each_panel_shows_something(healthy, tmp_path):
    panels = json.loads(RULES.with_name("dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    queries = [it.replace("$job", "tenure").replace("$__rate_interval", "5m") for it in queries]
    check(tmp_path, changed(healthy, problem("DOWN")), queries, rules=())


def guide_block(language):
    guide = (ROOT / "docs/operating/monitor.md").read_text()
    return re.search(rf"```{language}\n(.*?)\n```", guide, re.DOTALL)[1]


def test_the_guide_s_queue_depth_counts_each_job_once(healthy, tmp_path):
    check(tmp_path, healthy, [f"{guide_block('promql')} == 2"], rules=())


def test_prometheus_accepts_the_guide_s_settings(tmp_path):
    for name in "ca.crt", "prometheus.crt", "prometheus.key":
        (tmp_path / name).touch()
    (tmp_path / "alerts.yaml").symlink_to(RULES)
    (tmp_path / "prometheus.yml").write_text(guide_block("yaml"))

    subprocess.run(["promtool", "check", "config", tmp_path / "prometheus.yml"], check=True)
