"""nginx and Traefik, started with the files of the guide.

``changes`` maps text of those files to its replacement. Otherwise only addresses, paths and logs
differ from the guide.
"""

import os
import re
import signal
import ssl
import subprocess
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

from support.gateways.process import Process

GUIDE = Path(__file__).parents[3] / "docs/guides/gateway.md"
PORT = 8443
"""Not the default, because a gateway must keep the port in ``Host`` too."""


class Gateway:
    name = ""

    def __init__(self, stack, folder, address, changes=None):
        self.endpoint = f"https://{address}:{PORT}"
        self._address = address
        self._folder = folder / self.name
        self._folder.mkdir()
        self.certificate = self._folder / "fullchain.pem"
        self._create_certificate()
        self._write(changes or {})
        self._process = stack.enter_context(Process(self._command(), folder / f"{self.name}.log"))
        self._process.wait_until(lambda: self._status() == 403)  # the store wants a signature

    def reconfigure(self, changes=None):
        """Replace the earlier changes, without a restart."""
        self._write(changes or {})

    def _write(self, changes):
        block = rf"(?ms)^# /etc/{self.name}/(\S+)\n(.*?)^```"
        files = dict(re.findall(block, GUIDE.read_text()))
        shared = {
            "store.example.org": self._address,
            "http://127.0.0.1:9000": os.environ["GATEWAYS_STORE"],
            "/etc/ssl/store": str(self._folder),
        }
        for old, new in [*changes.items(), *shared.items(), *self._local_changes().items()]:
            assert old in "".join(files.values()), f"the guide no longer has {old!r}"
            files = {name: text.replace(old, new) for name, text in files.items()}
        for name, text in files.items():
            draft = self._folder / "draft"
            draft.write_text(text)
            draft.replace(self._folder / name)

    def _create_certificate(self):
        command = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=store "
            f"-addext subjectAltName=IP:{self._address} -keyout privkey.pem -out fullchain.pem"
        )
        subprocess.run(command.split(), cwd=self._folder, check=True, capture_output=True)

    def _status(self):
        context = ssl.create_default_context(cafile=self.certificate)
        with closing(HTTPSConnection(self._address, PORT, context=context, timeout=30)) as client:
            try:
                client.request("GET", "/federation/unsigned")
                with client.getresponse() as response:
                    return response.status
            except OSError:
                return None


class Nginx(Gateway):
    name = "nginx"

    def reconfigure(self, changes=None):
        super().reconfigure(changes)
        self._process.child.send_signal(signal.SIGHUP)

    def count(self, pattern):
        """Count the logged requests, which look like ``PUT 200 /bucket/key MISS``."""
        return len(re.findall(pattern, (self._folder / "requests.log").read_text()))

    def _command(self):
        # Only root can enter pytest's folders.
        settings = "daemon off; pid nginx.pid; user root;"
        return ["nginx", "-e", "stderr", "-p", self._folder, "-c", "nginx.conf", "-g", settings]

    def _local_changes(self):
        modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = " ".join(f"{module}_temp_path {module};" for module in modules)
        log_format = "log_format brief '$request_method $status $uri $upstream_cache_status';"
        return {
            "listen 443": f"listen {self._address}:{PORT}",
            "http {": f"http {{ {paths} {log_format}",
            "access_log off": "access_log requests.log brief",
            "/var/log/nginx/error.log": "stderr",
        }


class Traefik(Gateway):
    name = "traefik"

    def _command(self):
        return ["traefik", f"--configFile={self._folder}/traefik.yaml"]

    def _local_changes(self):
        return {'":443"': f'"{self._address}:{PORT}"', "/etc/traefik": str(self._folder)}
