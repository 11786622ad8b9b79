"""Keep a Python process from resolving or connecting to another machine.

Python imports this file at startup if its folder is on PYTHONPATH. The guard is active while
TESTS_REFUSED_HOSTS names a file, to which it appends each host that it refuses.
"""

import os
import socket


def is_address(host):
    try:
        if ":" in host:
            socket.inet_pton(socket.AF_INET6, host)
        else:
            socket.inet_aton(host)  # also accepts short forms, such as 127.1
    except OSError:
        return False
    return True


def is_this_machine(host):
    if is_address(host):
        return host.startswith(("127.", "::ffff:127.")) or host in ("0.0.0.0", "::", "::1")
    return host.lower() in ("", "localhost", socket.gethostname().lower())


def check(host):
    log = os.environ.get("TESTS_REFUSED_HOSTS")
    if not log or "TESTS_MAY_DOWNLOAD" in os.environ or is_this_machine(host):
        return
    with open(log, "a", encoding="utf-8") as file:  # noqa: PTH123 - every process would import pathlib
        file.write(f"{host}\n")
    raise PermissionError(f"a test may not contact {host}")


def guard_lookup(look_up):
    def guarded(host, *arguments, **options):
        name = os.fsdecode(host or "")
        if not is_address(name):  # parsing an address sends nothing
            check(name.encode("idna").decode())  # an invalid name fails as it does without us
        return look_up(host, *arguments, **options)

    return guarded


def guard_connect(connect):
    def guarded(connection, address):
        if connection.family in (socket.AF_INET, socket.AF_INET6):
            check(os.fsdecode(address[0]))
        return connect(connection, address)

    return guarded


socket.getaddrinfo = guard_lookup(socket.getaddrinfo)
socket.gethostbyname = guard_lookup(socket.gethostbyname)
socket.socket.connect = guard_connect(socket.socket.connect)
socket.socket.connect_ex = guard_connect(socket.socket.connect_ex)
