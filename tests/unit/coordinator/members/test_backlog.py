"""The unscored models in an evaluator's access document."""

import pytest
from support.memory_store import MemoryStore

from gradsharding._coordinator.members.backlog import Backlogs
from gradsharding._coordinator.members.grants import Grant
from gradsharding._shared.documents.evaluation import ModelId
from gradsharding._shared.documents.invitation import (
    AccessDocument,
    Invitation,
    UnscoredModel,
    parse_access,
)
from gradsharding._shared.documents.urls import ObjectLocation
from gradsharding.errors import ResourceError


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        yield store.bucket("federation")


def stored_model(bucket, number):
    key = f"{number}/model.safetensors"
    bucket.put(key, b"weights")
    return ModelId(key, bucket.stat(key).etag)


def test_backlog_has_the_hundred_models_before_the_current_one(bucket):
    models = {number: stored_model(bucket, number) for number in range(110)}
    grant = Backlogs(bucket, lambda _member: models).extend(Grant(), "lab", 105)
    assert [model.key for model in grant.backlog] == [
        models[number].key for number in range(5, 105)
    ]


def test_backlog_grants_initial_config_but_no_missing_or_replaced_model(bucket):
    models = {number: stored_model(bucket, number) for number in range(3)}
    bucket.put("0/config.json", b"{}")
    bucket.delete([models[1].key])
    bucket.put(models[2].key, b"other weights")
    published = Grant(config=(("config.json", ObjectLocation(bucket.name, "3/config.json")),))
    grant = Backlogs(bucket, lambda _member: models).extend(published, "lab", 3)
    assert [read.key for read in grant.reads] == ["0/model.safetensors", "0/config.json"]
    assert [model.config for model in grant.backlog] == [("config.json",)]


def test_site_rejects_a_backlog_that_names_no_model():
    invitation = Invitation("lab", "digits", "https://store.test/document", 1)
    document = AccessDocument(invitation, 1, 1, None, backlog=(UnscoredModel(1, "a.py", "e", 1),))
    with pytest.raises(ResourceError, match="backlog"):
        parse_access(document.to_json(), "the document")
