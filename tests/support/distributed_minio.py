"""A distributed MinIO: four real servers with one drive each, behind nginx.

``minio`` and ``nginx`` must be on ``PATH``.
"""

import io
import os
import time
import uuid
from functools import partial

import urllib3
from support.e2e.federation import Store
from support.e2e.waiting import wait_for
from support.gateways.process import Process
from support.ports import reserve_ports

KEYS = ("distributed-root", "secret-of-the-distributed-tests")
SERVERS = (1, 2, 3, 4)
PATIENCE_SECONDS = 180

_ENVIRONMENT = {
    "MINIO_ROOT_USER": KEYS[0],
    "MINIO_ROOT_PASSWORD": KEYS[1],
    "MINIO_CI_CD": "on",  # lets the drives share a disk with the system
    "MINIO_UPDATE": "off",
    "MINIO_BROWSER": "off",
    "MINIO_CALLHOME_ENABLE": "off",
}
# Only root can enter pytest's folders, so the workers run as root.
_NGINX = """
daemon off; pid nginx.pid; user root; error_log stderr;
events {{}}
http {{
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    log_format brief '$request_method $status $uri $upstream_addr';
    access_log requests.log brief;
    upstream minio {{ {servers} }}
    server {{
        listen {listen};
        ignore_invalid_headers off;
        client_max_body_size 0;
        proxy_buffering off;
        proxy_request_buffering off;
        location / {{
            proxy_set_header Host $http_host;
            proxy_set_header Connection "";
            proxy_http_version 1.1;
            chunked_transfer_encoding off;
            proxy_pass http://minio;
        }}
    }}
}}
"""


class DistributedMinio:
    """Servers are numbered from 1. Writes need three of a pool's four, and reads two.

    Args:
        stack: Ends all processes.
        folder: A new folder for the drives and logs.
        address: A local address outside 127.0.0.0/8, which MinIO rejects for its peers.

    Attributes:
        endpoint: The URL of nginx, which sends requests to the servers in turn.
        store: The same as a ``Store``, with the root user's keys.
    """

    def __init__(self, stack, folder, address):
        folder.mkdir()
        self._folder = folder
        self._address = address
        self._running = {}
        self._starts = 0
        self._pools = [SERVERS]
        nginx_port, *ports = reserve_ports(1 + 2 * len(SERVERS))
        self._ports = dict(enumerate(ports, start=1))
        self.endpoint = f"http://{address}:{nginx_port}"
        self.store = Store(self.endpoint, KEYS, "us-east-1")
        stack.callback(self._stop_all)
        self.start(*SERVERS)
        self._start_nginx(stack, nginx_port)

    def endpoint_of(self, server):
        """Return the URL that bypasses nginx."""
        return f"http://{self._address}:{self._ports[server]}"

    def start(self, *servers):
        """Start servers, and wait until every running one accepts writes."""
        for server in servers:
            self._starts += 1
            log = self._folder / f"server-{server}-start-{self._starts}.log"
            command = ["minio", "server", "--quiet", "--config", self._write_config(server)]
            environment = os.environ | _ENVIRONMENT | {"HOME": str(self._folder)}
            self._running[server] = Process(command, log, env=environment)
        for server in self._running:
            wait_for(f"MinIO server {server}", lambda s=server: self._is_ready(s), PATIENCE_SECONDS)

    def await_all_drives(self):
        """Wait until every server writes to all four drives. It is ready with three of them."""
        bucket = self.store.federation().name
        for server in SERVERS:
            writes = partial(self._writes_to_all_drives, server, bucket)
            wait_for(f"all drives of MinIO server {server}", writes, PATIENCE_SECONDS)

    def stop(self, *servers):
        """Stop servers as Kubernetes or systemd would."""
        for server in servers:
            self._running.pop(server).stop()

    def kill(self, *servers):
        for server in servers:
            self._running[server].child.kill()
        self.stop(*servers)

    def restart_in_turn(self, pause_seconds=0):
        """Restart each server once the one before it is ready, as a rolling update does."""
        for server in sorted(self._running):
            self.stop(server)
            time.sleep(pause_seconds)
            self.start(server)

    def add_pool(self):
        """Add the servers 5 to 8 as a second pool, which requires restarting all servers."""
        self._stop_all()
        added = tuple(server + len(SERVERS) for server in SERVERS)
        self._pools.append(added)
        self.start(*SERVERS, *added)

    def requests(self):
        """Return nginx's log, whose lines look like ``PUT 200 /bucket/key ADDRESS:PORT``."""
        return (self._folder / "requests.log").read_text().splitlines()

    def _stop_all(self):
        self.kill(*self._running)

    def _is_ready(self, server):
        assert self._running[server].child.poll() is None, self._running[server].output
        return _status(f"{self.endpoint_of(server)}/minio/health/cluster") == 200

    def _writes_to_all_drives(self, server, bucket):
        key = uuid.uuid4().hex
        client = Store(self.endpoint_of(server), KEYS, self.store.region).minio
        client.put_object(bucket, key, io.BytesIO(), 0)
        return all((self._folder / f"drive-{drive}" / bucket / key).exists() for drive in SERVERS)

    def _write_config(self, server):
        lines = ["version: v2", f"address: '{self._address}:{self._ports[server]}'", "pools:"]
        for pool in self._pools:
            lines.append("- args:")
            lines += [f"  - {self.endpoint_of(peer)}{self._folder}/drive-{peer}" for peer in pool]
        config = self._folder / f"server-{server}.yaml"
        config.write_text("\n".join(lines) + "\n")
        return config

    def _start_nginx(self, stack, port):
        # By default nginx avoids a failed server for ten seconds, which would hide its restart.
        addresses = [f"{self._address}:{self._ports[server]}" for server in SERVERS]
        servers = " ".join(f"server {address} max_fails=0;" for address in addresses)
        config = _NGINX.format(servers=servers, listen=f"{self._address}:{port}")
        (self._folder / "nginx.conf").write_text(config)
        command = ["nginx", "-e", "stderr", "-p", self._folder, "-c", "nginx.conf"]
        nginx = Process(command, self._folder / "nginx.log")
        stack.callback(nginx.stop)
        nginx.wait_until(lambda: _status(f"{self.endpoint}/minio/health/cluster") == 200)


def _status(url):
    with urllib3.PoolManager(retries=False, timeout=5) as pool:
        try:
            return pool.request("GET", url).status
        except urllib3.exceptions.HTTPError:
            return None
