"""The resource and the access documents of a series with members."""

import json

from support.round_kit import keys_under
from support.series_kit import POINTER, pointer, series

from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.evaluation import Evaluation, ModelId, evaluation_key
from gradsharding.api.series import parse_series

UPDATES = {"bucket": "federation", "prefix": "digits/{round}/updates/", "minCount": 2}


def members(names):
    return [{"name": name} for name in names]


def with_members(names, **changes):
    return series(members=members(names), template={"updates": UPDATES}, **changes)


def invite(bucket, document, member, lifetime=3600):
    MemberServices(parse_series(document), bucket, bucket, bucket).invite(member, lifetime, False)


def access_document(bucket, member):
    (key,) = keys_under(bucket, f"{POINTER}.access/{member}/")
    return json.loads(bucket.get(key))


def evaluate_current_model(bucket, member, loss):
    now = pointer(bucket)
    scores = Evaluation(ModelId(now.model.key, now.model.etag), {"loss": loss})
    bucket.put(evaluation_key(now.evaluation, member), scores.to_json())
