"""A stepped series with late updates and evaluation, whose member ``a`` has an invitation."""

from dataclasses import replace

from support.invited_series import InvitedSeries
from support.stepped_series import HOUR, POINTER, update_key

from gradsharding._shared.documents.evaluation import Evaluation, evaluation_key, evaluation_prefix
from gradsharding._shared.documents.invitation import parse_access
from gradsharding._shared.documents.urls import UpdateUrls
from gradsharding.api.series import parse_series

MAX_STALENESS = 2


class LateSeries(InvitedSeries):
    """Only the latest model may be evaluated, and earlier models stay readable."""

    def __init__(self, bucket, folder, compression=None):
        super().__init__(bucket, folder)
        spec = self.resource["spec"]
        spec["template"]["updates"].pop("maxCount", None)
        spec["members"] = [{"name": "a"}, {"name": "other-0"}]
        spec |= {"lateUpdates": {"maxStaleness": MAX_STALENESS}, "evaluation": {}}
        if compression is None:
            del spec["compression"]
        self.spec = parse_series(self.resource)
        self.publish()

    def renew(self, is_open=True, **changes):
        fresh = super().renew(is_open, **changes)
        document = parse_access(self.bucket.get(self.document_key), "the document")
        earlier = range(max(1, self.round - MAX_STALENESS), self.round + (not is_open))
        keys = [(number, update_key(number)) for number in earlier]
        keys.append((None, self._evaluation_key(self.before or 0)))
        writes = tuple(
            UpdateUrls(number, self.bucket.name, key, self.bucket.presign_put(key, HOUR), None)
            for number, key in keys
        )
        models = tuple(self._read(f"{number}/model.safetensors") for number in range(self.round))
        urls = document.urls
        urls = replace(urls, updates=urls.updates + writes, reads=urls.reads + models)
        self.bucket.put(self.document_key, replace(document, urls=urls).to_json())
        return fresh

    def evaluation(self, model):
        body = self.bucket.get(self._evaluation_key(model))
        return body and Evaluation.from_json(body)

    def _evaluation_key(self, model):
        return evaluation_key(evaluation_prefix(POINTER, model), "a")
