"""An nginx whose other servers share an error page, which must not replace the store's 404."""

import json
import os

from support.gateways.servers import Nginx

SETTING = "proxy_intercept_errors"
SHARED_PAGE = {
    "http {": f"http {{ {SETTING} on; error_page 404 /missing;",
    "location / {": "location = /missing { return 404 'Not here'; } location / {",
}


def failed_checks(study):
    doctor = study.at_coordinator("doctor series.yaml --json")
    doctor.wait_until(lambda: doctor.child.poll() is not None)
    report, _ = json.JSONDecoder().raw_decode(doctor.output, doctor.output.index("{"))
    needed = [fact for fact in report["facts"] if fact["needed"]]
    return {fact["name"]: fact["mend"] for fact in needed if fact["result"] == "Broken"}


def test_invite_doctor_and_site_name_the_setting_that_cures_it(study):
    study.expose(Nginx, SHARED_PAGE | {f"{SETTING} off;": ""})
    study.start(1 << 20)
    assert SETTING in study.invite.output
    assert SETTING in failed_checks(study)["site-missing-key"]

    store = os.environ["GATEWAYS_STORE"]
    options = f"--dir . --endpoint {store} --public-endpoint {study.gateway.endpoint}"
    study.at_coordinator(f"upload-urls {study.location}other/ west {options}").succeed()
    upload = "upload initial.safetensors --urls west.json --num-examples 1"
    site = study.at_site(upload)
    site.wait_for(SETTING)
    site.stop()

    study.gateway.reconfigure(SHARED_PAGE)
    study.at_site(upload).succeed()
