"""A real store accepts the URLs of an access document, until the member is removed."""

import json

import numpy as np
import urllib3
from support.command_runs import Desk
from support.series_kit import POINTER, series

from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._shared.documents.invitation import Invitation, Revocation, parse_access
from gradsharding.api.pointer import Model, Pointer, SeriesState
from gradsharding.api.series import parse_series
from gradsharding.client import UrlAccess, upload


def test_invited_member_uploads_in_parts_until_it_is_removed(seaweedfs, tmp_path):
    desk, file = Desk(seaweedfs, tmp_path), tmp_path / "north.json"
    bucket, name = desk.bucket, desk.name

    def resource(*members):
        document = series(members=[{"name": one} for one in members])
        del document["spec"]["template"]["updates"]["maxCount"]
        document["spec"]["template"]["store"] = {"endpoint": seaweedfs.endpoint}
        return json.loads(json.dumps(document).replace('"federation"', f'"{name}"'))

    def point_at(number):
        model, prefix = (
            Model(name, "digits/0.safetensors", "e", 2 << 30),
            f"digits/{number}/updates/",
        )
        fields = (number, 3, name, prefix, 2, None, None, "Weights", model)
        bucket.put(POINTER, Pointer("digits", SeriesState.COLLECTING, *fields).to_json())

    def renew(*members):
        SeriesSession(parse_series(resource(*members)), bucket, bucket, bucket).renew_access()
        with urllib3.PoolManager() as web:
            url = Invitation.from_json(file.read_bytes(), file.name).url
            return parse_access(web.request("GET", url).data, file.name)

    def send(document):
        [update], tensors = document.urls.updates, {"w": np.zeros(9 << 20, np.float32)}
        return upload(tensors, UrlAccess(document.urls, name), update.key, num_examples=1)

    desk.file.write_text(json.dumps(resource("north")))
    point_at(1)
    status, out, err = desk.call("invite", str(desk.file), "north", "-o", str(file), "--json")
    assert (status, json.loads(out)["warnings"]) == (0, []), err
    assert send(renew("north")).etag.endswith("-3")
    point_at(2)
    last = renew("north")
    assert renew() == Revocation("north", "removed")
    assert bucket.list_uploads("digits/2/updates/north.safetensors") == []
    with urllib3.PoolManager() as web:
        assert web.request("PUT", last.urls.updates[0].multipart.parts[0], body=b"x").status == 404
