"""``doctor`` and ``invite`` take a site's path, and name the gateway's setting."""

import json
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import pytest
import urllib3
from support.forward_proxy import CERTIFICATE
from support.gateway_responses import NGINX_NO_ROUTE, NGINX_OWN_404, NGINX_STRIPPED_NO_SUCH_KEY
from support.scripted_server import Reply, passed_on, refusal, serving
from support.series_kit import series

from gradsharding._shared.store.checks import Bench, Broken, Result, examine
from gradsharding._shared.store.wire.connections import Connections
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._shared.store.wire.tls import context_from_pem
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.setup.gateway import site_checks

MIB = 1 << 20
MODEL = "digits/0.safetensors"


@pytest.fixture
def bench(bucket):
    bucket.put(MODEL, bytes(2 * MIB))
    connections = Connections(partial(context_from_pem, None), proxies={})
    policy = RetryPolicy(pause=0)
    with urllib3.PoolManager(retries=False, timeout=30) as web:
        yield Bench(
            bucket, "x/", web, bucket.put, bucket, retry_policy=policy, connections=connections
        )


@pytest.fixture
def gateway(bench):
    """Start a gateway with a behavior, and return its endpoint and its requests."""

    def forward(request):
        # The memory store cannot complete an upload through a URL.
        return Reply(200) if request.method == "POST" else passed_on(request, bench.bucket.origin)

    with ExitStack() as stack:

        def start(behavior, certificate=None):
            endpoint, requests = stack.enter_context(
                serving(partial(behavior, forward), certificate)
            )
            stack.callback(bench.connections.pool(endpoint).clear)
            return endpoint, requests

        yield start


def resource(endpoint, **changes):
    store = {"endpoint": "http://127.0.0.1:9000", "publicEndpoint": endpoint}
    document = series(
        template={"store": store}, members=[{"name": "north"}, {"name": "south"}], **changes
    )
    del document["spec"]["template"]["updates"]["maxCount"]
    return document


def failures(bench, endpoint, **changes):
    facts = site_checks(read_series(resource(endpoint, **changes)), bench.bucket)
    findings = examine(bench, facts=facts)
    assert bench.keys() == []
    return {found.fact.name: found for found in findings if found.result is Result.BROKEN}


def working(forward, request):
    return forward(request)


def limiting(forward, request):
    return Reply(413) if len(request.body) > MIB else forward(request)


def cutting(forward, request):
    return Reply(504) if len(request.body) > MIB else forward(request)


def always(reply):
    return lambda _forward, _request: reply


def denying(method):
    return lambda forward, request: Reply(403) if request.method == method else forward(request)


def stripping(header):
    def behave(forward, request):
        headers = {name: value for name, value in request.headers.items() if name != header}
        return forward(request._replace(headers=headers))

    return behave


def replacing_404(replacement):
    def behave(forward, request):
        reply = forward(request)
        return replacement if reply.status == 404 else reply

    return behave


def caching():
    cache = {}
    return lambda forward, request: cache.setdefault(request.path, forward(request))


@pytest.mark.parametrize(
    ("behavior", "check", "setting"),
    [
        (always(refusal("SignatureDoesNotMatch")), "site-address", "Host $http_host"),
        (always(Reply(404, b"404 page not found\n")), "site-address", "router's rule"),
        (always(Reply(200, b"<html>Log in</html>")), "site-address", "login"),
        (always(Reply(308)), "site-address", "https://"),
        (limiting, "site-upload", "client_max_body_size"),
        (cutting, "site-upload", "readTimeout"),
        (denying("PUT"), "site-upload", "limit_except"),
        (denying("POST"), "site-parts", "limit_except"),
        (stripping("Range"), "site-headers", "Range"),
        (stripping("If-Match"), "site-headers", "If-Match"),
        (stripping("If-None-Match"), "site-headers", "If-None-Match"),
        (caching(), "site-cache", "proxy_cache"),
        (replacing_404(NGINX_OWN_404), "site-missing-key", "proxy_intercept_errors"),
        (replacing_404(NGINX_NO_ROUTE), "site-missing-key", "proxy_intercept_errors"),
        (replacing_404(Reply(200, b"<html>Home")), "site-missing-key", "proxy_intercept_errors"),
    ],
)
def test_fault_names_its_setting(bench, gateway, behavior, check, setting):
    endpoint, _ = gateway(behavior)
    assert setting in failures(bench, endpoint)[check].mend


@pytest.mark.parametrize(
    ("model_mib", "changes", "request_mib"),
    [(20, {}, 20), (48, {}, 16), (20, {"maxRequestMiB": 8}, 8)],
)
def test_working_gateway_gets_the_real_size(bench, gateway, model_mib, changes, request_mib):
    bench.bucket.put(MODEL, bytes(model_mib * MIB))
    endpoint, requests = gateway(working)
    assert failures(bench, endpoint, **changes) == {}
    assert max(len(request.body) for request in requests) == request_mib * MIB


@pytest.mark.parametrize("reply", [NGINX_STRIPPED_NO_SUCH_KEY, refusal("AccessDenied")])
def test_missing_key_needs_no_request_id_or_permission_to_list(bench, gateway, reply):
    endpoint, _ = gateway(replacing_404(reply))
    assert failures(bench, endpoint) == {}


def hanging_up(_forward, _request):
    raise ConnectionError


@pytest.mark.parametrize("behavior", [hanging_up, always(Reply(403))])
def test_address_for_sites_only_is_tried_once_and_is_no_failure(bench, gateway, behavior):
    endpoint, requests = gateway(behavior)
    assert failures(bench, endpoint) == {}
    assert len(requests) == 1


def test_unknown_ca_is_an_optional_failure(bench, gateway):
    endpoint, _ = gateway(working, CERTIFICATE)
    [failure] = failures(bench, endpoint).values()
    assert (failure.fact.name, failure.prevents) == ("site-certificate", False)


def test_doctor_stops_if_its_own_post_is_blocked(bench, gateway, wired, command):
    endpoint, _ = gateway(denying("POST"))
    wired["open_bench"] = lambda *_: replace(bench, bucket=bench.bucket.reached_at(endpoint))
    status, out, _ = command("doctor", endpoint, "--bucket", "federation", "--json")
    [fact] = json.loads(out)["facts"]
    assert (status, fact["name"]) == (4, "methods")


def test_store_checks_name_the_body_limit_too(bench, gateway):
    endpoint, _ = gateway(always(Reply(413)))
    with pytest.raises(Broken) as caught:
        bench.request("PUT", endpoint, b"x")
    assert "client_max_body_size" in caught.value.mend


@pytest.mark.parametrize(
    ("behavior", "codes"),
    [
        (working, []),
        (limiting, ["GatewayMisconfigured"]),
        (replacing_404(NGINX_OWN_404), ["GatewayMisconfigured"]),
    ],
)
def test_invite_checks_once_and_succeeds(bench, gateway, wired, command, tmp_path, behavior, codes):
    endpoint, requests = gateway(behavior)
    wired["open_bench"] = lambda *_: bench
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(resource(endpoint)))
    status, out, err = command("invite", str(file), "--all", "-o", str(tmp_path), "--json")
    assert status == 0, err
    assert [warning["code"] for warning in json.loads(out)["warnings"]] == codes
    assert MIB < sum(len(request.body) for request in requests) < 2 * MIB
