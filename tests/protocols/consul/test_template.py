"""consul-template renders keys, a tree and services, and follows them through a change of leader.

CONSUL_TEMPLATE is the path of the program.
"""

import os

from launch import until
from services import deregister, register, report

TEMPLATE = """\
greeting={{ key "greeting" }} color={{ keyOrDefault "color" "none" }}
ls:{{ range ls "app" }} {{ .Key }}={{ .Value }}{{ end }}
tree:{{ range tree "app" }} {{ .Key }}={{ .Value }}{{ end }}
services:{{ range services }} {{ .Name }}{{ end }}
web:{{ range service "web" }} {{ .Address }}:{{ .Port }}{{ end }}
blue:{{ range service "blue.web|any" }} {{ .ID }}={{ .Status }}{{ end }}
datacenters:{{ range datacenters }} {{ . }}{{ end }}
"""


def test_a_file_follows_keys_and_services_through_a_change_of_leader(three, spawn, tmp_path):
    def put(key, value):
        until(lambda: member.put(f"/v1/kv/{key}", value).status == 200)

    def expect(*lines):
        try:
            until(lambda: set(lines) <= set(result.read_text().splitlines()))
        finally:
            print(result.read_text())

    member, template, result = three.followers()[0], tmp_path / "template", tmp_path / "result"
    template.write_text(TEMPLATE)
    put("greeting", b"hello")
    put("app/a", b"1")
    put("app/deep/b", b"2")
    register(member, "web", "web-1", 8001, "10.0.0.1", ["blue"])
    program = os.environ["CONSUL_TEMPLATE"]
    process = spawn(program, "-consul-addr", member.http, "-template", f"{template}:{result}")
    expect("greeting=hello color=none", "ls: a=1", "tree: a=1 deep/b=2", "datacenters: dc1")
    expect("services: consul web", "web: 10.0.0.1:8001", "blue: web-1=passing")

    put("color", b"red")
    register(member, "web", "web-2", 8002, "10.0.0.2")
    expect("greeting=hello color=red", "web: 10.0.0.1:8001 10.0.0.2:8002")

    three.leader().kill()
    put("greeting", b"again")
    assert member.delete("/v1/kv/app/a").json
    report(member, "web-1", "fail")
    expect("greeting=again color=red", "ls:", "tree: deep/b=2")
    expect("web: 10.0.0.2:8002", "blue: web-1=critical")

    deregister(member, "web-1")
    deregister(member, "web-2")
    expect("services: consul", "web:", "blue:")
    assert process.poll() is None
