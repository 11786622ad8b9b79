"""A killed server leaves its sockets in a shared folder, where other users cannot replace them."""

import os
import random

import pytest
from support.ports import reserve_ports

from gradsharding._shared.store.embedded.seaweedfs import choose_ports
from gradsharding.errors import StoreRefused


def become_another_user(monkeypatch):
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)


@pytest.mark.parametrize(("name", "offset"), [("filer", 0), ("volume-grpc", 10_000)])
def test_ports_of_foreign_sockets_are_avoided(tmp_path, monkeypatch, name, offset):
    blocked = range(10_240, 20_000, 4)
    for port in blocked:
        (tmp_path / f"seaweedfs-{name}-{port + offset}.sock").touch()
    become_another_user(monkeypatch)
    for _ in range(8):
        ports = choose_ports(None, tmp_path)
        assert {ports.s3, ports.master, ports.volume, ports.filer}.isdisjoint(blocked)


def test_fixed_port_is_blocked_only_by_a_foreign_socket(tmp_path, monkeypatch):
    (port,) = reserve_ports(1)
    file = tmp_path / f"seaweedfs-s3-{port}.sock"
    file.touch()
    assert choose_ports(port, tmp_path).s3 == port
    become_another_user(monkeypatch)
    with pytest.raises(StoreRefused, match=file.name) as rejected:
        choose_ports(port, tmp_path)
    assert rejected.value.code == "PortTaken"


def test_ports_do_not_follow_from_the_global_seed(tmp_path):
    state = random.getstate()
    first = choose_ports(None, tmp_path)
    random.setstate(state)
    assert choose_ports(None, tmp_path) != first
