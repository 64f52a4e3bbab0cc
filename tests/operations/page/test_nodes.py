"""The page shows ZooKeeper clients and their znodes, but only if the ZooKeeper port is enabled."""

import struct

import pytest
from playwright.sync_api import expect

from members import Member
from test_views import found_by_axe
from traffic import EPHEMERAL, ZooKeeper, sized


@pytest.fixture
def tree():
    """A member with one ZooKeeper client, which has created some znodes and watches one."""
    with Member("--zookeeper", "127.0.0.1:0", "--zookeeper-max-session-timeout", "10m") as member:
        client = ZooKeeper(member)
        client.create(b"/kafka")
        client.create(b"/kafka/controller", b'{"brokerid":1}', EPHEMERAL)
        client.create(b"/kafka/users", b"a password", scheme=b"ip", identity=b"10.0.0.7")
        client.ask(struct.pack("!ii", 2, 3) + sized(b"/kafka") + b"\1")
        yield member


def test_from_the_status_to_a_node_and_its_session(tree, browser, shot, shell):
    page = browser.open(tree.url, "cluster")
    listing, details = page.locator("#list"), page.locator("#open")
    facts = listing.locator("h2:text-is('ZooKeeper') + dl dd")
    expect(facts).to_have_text([tree.get("status")["zookeeper"]["address"], "1", "1", "7"])
    shot(page, "zookeeper")
    facts.get_by_role("link").click()
    listing.locator("tr", has_text="/kafka").get_by_role("link", name="2", exact=True).click()
    expect(listing.locator("tr", has_text="/kafka/users")).to_contain_text("protected by its ACL")
    listing.get_by_role("link", name="/kafka/controller").click()
    details.get_by_text("Show value").click()
    for text in ('{"brokerid":1}', "world:anyone:cdrwa"):
        expect(details).to_contain_text(text)
    assert "brokerid" in shell(details.locator(".shell").inner_text())
    shot(page, "nodes")
    assert found_by_axe(page) == []
    details.get_by_role("link", name="session").click()
    expect(details.locator("#owned")).to_contain_text("/kafka/controller")
    listing.get_by_role("link", name="Up", exact=True).click()
    expect(listing.locator("#nodes")).to_contain_text("/zookeeper")


def test_znodes_are_hidden_without_the_port(member, browser):
    page = browser.open(member.url, "cluster")
    page.get_by_text("This member").wait_for()
    expect(page.locator("#list")).not_to_contain_text("ZooKeeper")
    page.goto(f"{member.url}#data")
    expect(page.locator("#list .tabs a").last).to_have_text("Pools")
