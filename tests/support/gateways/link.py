"""A kernel link from a site's network namespace, through a router's, to that of this process.

The router shapes and drops the packets. On the site's own device, the kernel would tell TCP to wait
instead, which no remote bottleneck does.
"""

import subprocess
from pathlib import Path


class Link:
    """It is unlimited at first, and lasts as long as ``stack``.

    Attributes:
        address: The address of this end, on which a gateway listens.
        at_site: The words that run a command at the other end.
    """

    def __init__(self, stack):
        assert not _run([], "ip route show default"), "use `make gateways`, which has no uplink"
        site = _namespace(stack)
        self._router = _namespace(stack)
        self.at_site = _entering(site)
        self._at_router = _entering(self._router)
        # Concurrent tests share this end's namespace, so each takes its subnet from a process ID.
        subnet = f"10.{site // 256 % 256}.{site % 256}"
        self.address = f"{subnet}.1"
        self._site_address = f"{subnet}.6"

        device = f"link{site}"
        _run([], f"ip link add {device} type veth peer name uplink netns {self._router}")
        _run(self._at_router, f"ip link add downlink type veth peer name wan netns {site}")
        _bring_up([], device, self.address)
        _bring_up(self._at_router, "uplink", f"{subnet}.2")
        _bring_up(self._at_router, "downlink", f"{subnet}.5")
        _bring_up(self.at_site, "wan", self._site_address)
        _run(self._at_router, "sysctl net.ipv4.ip_forward=1")
        # CUBIC is the default of most distributions.
        _run([], f"ip route add {self._site_address} via {subnet}.2 congctl cubic")
        _run(self.at_site, f"ip route add {self.address} via {subnet}.5 congctl cubic")

    def limit(self, mbit, direction="uplink"):
        """Set the rate of the site's "uplink" or "downlink", in Mbit/s."""
        shape = f"tbf rate {mbit}mbit burst 32kb latency 100ms"
        _run(self.at_site, "ip link set wan gso_max_segs 1")  # packets of a real link's size
        _run(self._at_router, f"tc qdisc replace dev {direction} root {shape}")

    def cut(self):
        """Drop all packets silently."""
        for address in (self.address, self._site_address):
            _run(self._at_router, f"ip route add blackhole {address}")

    def restore(self):
        _run(self._at_router, "ip route flush type blackhole")

    @property
    def sent_bytes(self):
        """What has crossed the uplink. If that is limited, packet headers add about 5%."""
        return self._bytes_on("uplink")

    @property
    def received_bytes(self):
        """The same for the downlink."""
        return self._bytes_on("downlink")

    def _bytes_on(self, device):
        devices = Path(f"/proc/{self._router}/net/dev").read_text()
        counters = devices.partition(f"{device}:")[2].split()
        return int(counters[8])


def _namespace(stack):
    """Return the ID of a process that holds a new namespace until its input is closed."""
    command = ["unshare", "--net", "sh", "-c", "echo ready; read line"]
    holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    stack.enter_context(holder)
    assert holder.stdout.readline() == b"ready\n"
    return holder.pid


def _entering(process_id):
    return ["nsenter", "--net", f"--target={process_id}"]


def _bring_up(place, device, address):
    _run(place, f"ip address add {address}/30 dev {device}")
    _run(place, f"ip link set {device} up")


def _run(place, command):
    return subprocess.check_output([*place, *command.split()], text=True)
