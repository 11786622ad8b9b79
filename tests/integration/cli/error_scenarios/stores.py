"""Stores that are unreachable, deny requests or lack a feature."""

import socket
from pathlib import Path

from integration.cli.error_scenarios.harness import PREFIX, Scenario, rejected, round_with
from support import reducer
from support.scripted_server import Reply, serving

CERTIFICATE = Path(reducer.__path__[0]) / "tls.pem"


def connection_refused(cli):
    with socket.socket() as bound:  # Bound but not listening.
        bound.bind(("127.0.0.1", 0))
        return cli.run_round(store_endpoint=f"http://127.0.0.1:{bound.getsockname()[1]}")


def cluster_address(cli):
    def unresolvable(*_arguments, **_options):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    with cli.monkeypatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", unresolvable)
        return cli.run_round(store_endpoint="http://minio.storage.svc:9000")


def https_to_http(cli):
    return cli.run_round(store_endpoint=cli.endpoint.replace("http:", "https:"))


def tls_server(scheme):
    def run(cli):
        with serving(cli.respond, CERTIFICATE) as (endpoint, _):
            return cli.run_round(store_endpoint=endpoint.replace("https", scheme))

    return run


def responding(reply):
    def run(cli):
        cli.rules.append(lambda _request: reply)
        return cli.run_round()

    return run


def proxy_rejects(cli):
    with serving(lambda _request: Reply(407)) as (proxy, _):
        cli.monkeypatch.setenv("http_proxy", proxy)
        return cli.run_round(store_endpoint="http://store.test:9000")


def outage(cli):
    cli.put_updates(2)
    cli.rules.append(lambda request: Reply(503) if "plan.json" in request.path else None)
    return cli.run_round()


def abort_denied(cli):
    cli.put_updates(2)
    cli.reject("AccessDenied", "DELETE", "uploadId=")
    cli.fail_reducers()
    return cli.run_round(function_backoffLimit=1)


def condition_ignored(cli):
    # The probe runs once per endpoint and bucket, so it needs a bucket that no round has used.
    cli.bucket = cli.store.create_bucket(f"{cli.bucket.name}-unprobed")
    cli.put_updates(2)
    cli.rules.append(
        lambda request: (
            Reply(200) if request.method == "PUT" and "/probe-" in request.path else None
        )
    )
    return cli.run_round()


def check_fails(cli):
    cli.reject("NotImplemented", "POST", "/parts/x?", 501)
    return cli.command("doctor", cli.endpoint, "--bucket", cli.bucket.name)


UNREACHABLE, DENIED, UNSUPPORTED = (
    (4, "StoreUnreachable"),
    (4, "StoreRefused"),
    (4, "StoreUnsupported"),
)

# fmt: off
STORES = [
    Scenario("connection-refused", connection_refused, *UNREACHABLE, "no connection"),
    Scenario("cluster-address", cluster_address, *UNREACHABLE, "--endpoint"),
    Scenario("https-to-http", https_to_http, *UNREACHABLE, "TLS"),
    Scenario("http-to-https", tls_server("http"), *UNREACHABLE, "https://"),
    Scenario("outage", outage, *UNREACHABLE, "HTTP 503"),
    Scenario("http-to-minio-https", responding(Reply(400, b"Client sent an HTTP request to an HTTPS server.\n")), *DENIED, "HTTP 400"),
    Scenario("untrusted-certificate", tls_server("https"), *DENIED, "AWS_CA_BUNDLE"),
    Scenario("proxy-rejects", proxy_rejects, *DENIED, "407"),
    Scenario("not-s3", responding(Reply(200, b"<html>Welcome</html>")), *DENIED, "MalformedAnswer"),
    Scenario("no-bucket", round_with(updates_bucket="no-such-bucket"), *DENIED, "'no-such-bucket'"),
    Scenario("wrong-region", rejected("PermanentRedirect", status=301, x_amz_bucket_region="eu-west-1"), *DENIED, "eu-west-1"),
    Scenario("list-denied", rejected("AccessDenied", "GET", "list-type"), *DENIED, "list objects"),
    Scenario("read-denied", rejected("AccessDenied", "GET", f"{PREFIX}0"), *DENIED, f"{PREFIX}0.safetensors"),
    Scenario("write-denied", rejected("AccessDenied", "PUT"), *DENIED, "write"),
    Scenario("upload-denied", rejected("AccessDenied", "POST", "uploads="), *DENIED, "start an upload"),
    Scenario("abort-denied", abort_denied, *DENIED, "abort"),
    Scenario("store-full", rejected("XMinioStorageFull", "PUT", status=507), *DENIED, "XMinioStorageFull"),
    Scenario("request-too-large", rejected("", "PUT", status=413), *DENIED, "client_max_body_size"),
    Scenario("read-only", rejected("MethodNotAllowed", "PUT", status=405), *DENIED, "MethodNotAllowed"),
    Scenario("condition-ignored", condition_ignored, *UNSUPPORTED, "If-None-Match"),
    Scenario("check-fails", check_fails, *UNSUPPORTED, "parts"),
]
# fmt: on
