"""Instances of a Spring Boot service register, find each other, and leave.

JARS is a directory with the packages that spring/pom.xml lists.
"""

import os
import subprocess
from pathlib import Path

from cluster import request
from launch import reserve_port, until

# JVM flags for faster startup and lower CPU use.
LIGHT = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx300m"]


def test_instances_register_are_found_and_leave(three, spawn, tmp_path):
    def start(port, *settings):
        host, http = member.http.split(":")
        discovery = ["ip-address=127.0.0.1", "prefer-ip-address=true", "query-passing=true", *settings]
        consul = [f"host={host}", f"port={http}", *(f"discovery.{it}" for it in discovery)]
        return spawn(
            "java",
            *LIGHT,
            "-cp",
            classes,
            "shop.Shop",
            "--spring.application.name=shop",
            "--server.address=127.0.0.1",
            f"--server.port={port}",
            *(f"--spring.cloud.consul.{it}" for it in consul),
        )

    def found(port):
        response = request(f"127.0.0.1:{port}", "GET", "/instances")
        return response.status == 200 and response.json

    def registered():
        return [it["ServicePort"] for it in member.get("/v1/catalog/service/shop").json]

    member, classes = three.followers()[0], f"{tmp_path}:{os.environ['JARS']}/*"
    source = Path(__file__).parent / "spring/Shop.java"
    subprocess.run(["javac", "-cp", classes, "-d", tmp_path, source], check=True)
    # The server checks the first instance over HTTP, and the second sends heartbeats.
    checked, beating = sorted([reserve_port(), reserve_port()])
    first = start(checked, "health-check-interval=1s")
    until(lambda: found(checked) == [checked], seconds=300)
    second = start(beating, "heartbeat.enabled=true", "heartbeat.ttl=10s")
    until(lambda: found(checked) == found(beating) == [checked, beating], seconds=300)

    three.leader().kill()
    three.leader()
    until(lambda: found(beating) == [checked, beating])
    # A killed instance stays registered, but is not found any more.
    first.kill()
    until(lambda: found(beating) == [beating])
    second.terminate()
    until(lambda: registered() == [checked])
