"""The guides to members, proxies and the audit log."""

import json
import pathlib

from conftest import PROXY

ALLOW_PROXY = "--allowed-hosts tenure.example.com"


def test_a_fourth_member_joins_with_the_printed_command(operator):
    operator.start_three_members()

    [add] = operator.blocks("operating/members.md", "## Grow and shrink")
    [serve] = [it.strip() for it in operator.run(add).splitlines() if it.strip().startswith("tenure serve")]
    operator.start(serve)

    operator.wait_for("tenure status | grep '4 of 4 voters up'")


def test_haproxy_passes_certificates_through_and_leaves_a_dead_member_out(operator):
    members = operator.start_three_members(ALLOW_PROXY)
    [settings] = operator.blocks("operating/proxy.md", "## HAProxy: pass TLS through", "haproxy")
    [block] = operator.blocks("operating/proxy.md", "## HAProxy: pass TLS through")
    haproxy, put = block.splitlines()

    # The members have this port too, and a daemon would outlive the test.
    (operator.directory / "haproxy.cfg").write_text(settings.replace("bind :", f"bind {PROXY}:") + "\n")
    operator.start(haproxy.replace(" -D", ""))
    operator.wait_for(put)
    operator.kill(members[0])

    operator.wait_for("for _ in 1 2 3; do tenure --endpoints tenure.example.com:2379 get greeting | grep hello; done")


def test_nginx_serves_users_and_no_strangers(operator):
    members = operator.start_three_members(ALLOW_PROXY)
    operator.run("echo secret > password; tenure user add root --password-file password")
    operator.run("tenure access enable --user root --password-file password")
    for member in members:
        operator.kill(member)
        operator.start(member.args[-1].rpartition("exec ")[2].replace("--client-cert-auth", ""))

    [settings] = operator.blocks("operating/proxy.md", "## nginx: terminate TLS", "nginx")
    around = "daemon off; master_process off; user root; pid /etc/nginx/pid; events {}\nhttp { %s }"
    pathlib.Path("/etc/nginx/nginx.conf").write_text(around % settings)
    operator.run(
        "mkdir /var/lib/nginx /var/log/nginx; cp ca.crt /etc/nginx; cd /etc/nginx\n"
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=tenure.example.com -keyout tenure.key -out tenure.crt"
    )
    operator.start("nginx")

    get = "curl -sS -w '%{http_code}' --cacert /etc/nginx/tenure.crt https://tenure.example.com/v1/locks"
    operator.wait_for(f"{get} -u root:secret | grep '200$'")
    assert operator.run(get).endswith("401")


def test_the_audit_log_has_the_fields_of_the_example(operator):
    [serve] = operator.blocks("operating/audit.md", "# The audit log")
    [example] = operator.blocks("operating/audit.md", "# The audit log", "json")
    operator.start(serve)

    operator.wait_for("tenure user add bob --no-password")

    operator.wait_for("grep bob /var/log/tenure/audit.log")
    line = json.loads(operator.run("grep -m1 bob /var/log/tenure/audit.log"))
    assert line.keys() >= json.loads(example).keys() - {"known_by"}
