"""With noise, each site learns of its own unusable update, and no member of another's ETag."""

import json
import time
import uuid
from dataclasses import replace
from datetime import timedelta
from functools import partial

import numpy as np
import pytest
import safetensors.numpy
from support.access_world import POINTER, series
from support.pointer_schema import check_pointer
from support.pointers import write_pointer
from support.stepped_series import model_key, update_key

from gradsharding._coordinator.series.access import MemberServices
from gradsharding._coordinator.series.pointer.writer import PointerWriter
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.setup.issuing import Issuer
from gradsharding._tools.setup.urls import series_scope
from gradsharding.api.pointer import SeriesState
from gradsharding.client import Federation, Store

NAMES = ("north", "south", "west")
NOISE = {"weighting": "Uniform", "clipping": {"maxNorm": 4}, "noise": {"multiplier": 6}}


def noisy_series(bucket):
    template = json.loads(json.dumps(series().template).replace('"federation"', f'"{bucket.name}"'))
    template["aggregation"] = NOISE
    return series(NAMES, template=template, pointer={"bucket": bucket.name, "key": POINTER})


@pytest.mark.parametrize("access", ["invitation", "URL file", "keys"])
def test_only_the_sites_with_unusable_updates_train_again(seaweedfs, tmp_path, access):
    bucket = seaweedfs.create_bucket(f"withheld-{uuid.uuid4().hex[:12]}")
    bucket.put(model_key(0), safetensors.numpy.save({"w": np.zeros(4, np.float32)}))
    spec = noisy_series(bucket)
    first = write_pointer(bucket, spec, SeriesState.COLLECTING, 1, None, time.time() + 600)
    services = MemberServices(spec, bucket, bucket, bucket)
    invitations = {name: services.invite(name, 3600, False).invitation for name in NAMES}
    store = Store(seaweedfs.endpoint, bucket.name, seaweedfs.access_key, seaweedfs.secret_key)
    issuer = Issuer(store, timedelta(hours=1))
    request = series_scope(spec, Runtime()).request

    def connect(name):
        if access == "invitation":
            return Federation(urls=invitations[name], state_dir=tmp_path / name)
        if access == "URL file":
            return Federation(urls=issuer.issue(name, request), state_dir=tmp_path / name)
        return Federation(store, POINTER, client=name)

    def send(site, value):
        now = site.wait(timeout_seconds=0)
        site.upload({"w": np.full(4, value, np.float32)}, num_examples=1)
        return now

    with connect("north") as north, connect("south") as south, connect("west") as west:
        for value, site in enumerate((north, south, west), 1):
            send(site, value)
        etags = {name: bucket.etag(update_key(1, name)) for name in NAMES}
        unusable = (etags["north"], etags["west"])
        retried = replace(first, deadline=first.deadline + 1, unusable=unusable)
        writer = PointerWriter(spec, bucket)
        assert services.write_pointer(writer.read(), retried, partial(writer.write, retried))

        assert PointerWriter(spec, bucket).read() == retried
        check_pointer(json.loads(bucket.get(POINTER)))
        keys = [POINTER, *(info.key for info in bucket.list(f"{POINTER}.access/south/"))]
        shown = b"".join(map(bucket.get, keys)).decode()
        assert not any(etag in shown for etag in unusable)

        with pytest.raises(TimeoutError):
            south.wait(timeout_seconds=0)
        told = send(north, 0.5).unusable
        assert told == (unusable if access == "keys" else (etags["north"],))
        assert bucket.etag(update_key(1, "north")) != etags["north"]
