"""Remember what was trained and stored, even after it is deleted. Uses no product code."""

import json
import re
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

import safetensors.numpy

POINTER = "latest.json"
EVALUATIONS = f"{POINTER}.evaluations/"
SUMMARY = "summary/model.safetensors.series.json"
OUTPUT = re.compile(r"[1-9]\d*/(state/.+|model\.safetensors(\.patch|\.state/.+)?)")


def model_key(number):
    """The initial model has the number 0."""
    return f"{number}/model.safetensors"


def round_of(key):
    """Return the round whose folder holds a key, or None."""
    folder = key.partition("/")[0]
    return int(folder) if folder.isdecimal() else None


@dataclass(frozen=True)
class Training:
    """One site's work for a round: it added ``delta`` to the model of round ``base``."""

    site: str
    round: int
    base: int
    delta: dict
    weight: int
    settings: dict
    metrics: dict
    is_damaged: bool = False
    """Whether its upload arrives unreadable, so that a round must reject it."""

    @property
    def is_usable(self):
        return self.weight > 0 and not self.is_damaged


class Update(NamedTuple):
    key: str
    etag: str


class Ledger:
    def __init__(self, objects):
        self.objects = objects
        self.models = {}
        self.model_rounds = {}
        """The round that wrote each ETag."""
        self.manifests = {}
        self.updates = {}
        """The training behind each key and ETag."""
        self.folded = {}
        """The trainings that each attempt has to use, by its UID; see ``attendance``."""
        self.access = {}
        """The members' access documents and revocation notices, by key."""
        self.expired = ()
        """The members that the store names as expired."""
        self.summaries = []
        self.writes = 0
        self.trainings = []
        self.scores = {}
        """What a site has last measured on its test set, by site and model."""
        self.records = {}
        """The records of evaluations by model, as ``evaluations`` has checked them."""
        self.frozen = []
        """The models whose evaluations are frozen, in that order."""
        self.deleted_models = []
        self.deleted_before = {}
        """The length of ``deleted_models`` when each round was committed."""
        self.early_stops = []
        """The ``spec.best`` of each decision to finish early."""
        self.recorded = set()
        """The rounds whose record a runner has written."""
        self.templates = defaultdict(list)
        """The template of each runner that has started a round."""
        self.specs = []
        self.dropped = frozenset()
        self.discarded = frozenset()
        """The dropped rounds that had succeeded. The others were abandoned."""
        self.deleted_by_user = set()
        self.lost_states = set()
        """The rounds whose predecessor had no stored state when they were committed."""
        self._participants = {}
        self._update_keys = {}
        """By round and site."""
        self._forks = set()
        """Pairs of a skipped round that ran again, and a later one that the user had cut off."""

    @property
    def counted(self):
        """The successful rounds that the series has not gone back on."""
        return sorted(set(self.manifests) - self.dropped)

    @property
    def min_count(self):
        return self.specs[0]["template"]["updates"]["minCount"]

    @property
    def current_quorum(self):
        """The user may lower ``minCount``, which a secure series' threshold then overrides."""
        return max(self.specs[-1]["template"]["updates"]["minCount"], self.lowest_quorum)

    @property
    def lowest_quorum(self):
        spec = self.specs[-1]
        return 2 * len(spec["members"]) // 3 + 1 if "secureAggregation" in spec else 1

    @property
    def max_staleness(self):
        return self.specs[0].get("lateUpdates", {}).get("maxStaleness", 0)

    def before(self, number):
        """Return the round whose model this one has to start from."""
        earlier = [other for other in self.counted if other < number]
        return max((other for other in earlier if (other, number) not in self._forks), default=0)

    def ancestors(self, number):
        """List the rounds that a model descends from, newest first."""
        if number == 0:
            return []
        parent = self.before(number)
        return [parent, *self.ancestors(parent)]

    def has_model(self, number):
        return model_key(number) in self.objects

    def has_manifest(self, number):
        return f"{model_key(number)}.manifest.json" in self.objects

    def evaluations(self, number):
        """Return the runner's record of a model's scores, or None."""
        stored = self.objects.get(f"{EVALUATIONS}{number}.json")
        return stored and json.loads(stored.body)

    def awaits_scores(self, number):
        record = self.evaluations(number)
        return record is not None and record["frozen"] is None

    def stored_updates(self, number):
        """Return the usable updates under a round's prefix, by site."""
        uploads = self.stored_uploads(number).items()
        return {site: upload for site, upload in uploads if self.updates[upload].is_usable}

    def stored_uploads(self, number):
        """Return the updates, and the notices of the sites that had no examples, by site."""
        return {
            site: Update(key, self.objects[key].etag)
            for site, key in self._update_keys.get(number, {}).items()
            if key in self.objects
        }

    def sitting_out(self, number):
        """Return the sites whose notice is under a round's prefix."""
        uploads = self.stored_uploads(number).items()
        return {site for site, upload in uploads if not self.updates[upload].weight}

    def delivered(self, number):
        """Return the sites with a usable update for a round, or a late one that no round has used."""
        origins = range(number - self.max_staleness, number + 1)
        earlier = [other for other in self.manifests if other < number]
        used = {(one.site, one.round) for other in earlier for one in self.participants(other)}
        stored = {(site, origin) for origin in origins for site in self.stored_updates(origin)}
        return {site for site, _ in stored - used}

    def declined(self, number):
        """Return the sites whose last work for a round gave no usable update."""
        last = {one.site: one for one in self.trainings if one.round == number}
        return {site for site, training in last.items() if not training.is_usable}

    def rejected_late(self, number):
        """Return the sites whose last work is a damaged update that a round may list as late."""
        last = {one.site: one for one in self.trainings}
        origins = range(number - self.max_staleness, number)
        return {site for site, one in last.items() if one.is_damaged and one.round in origins}

    def uncommitted_outputs(self):
        outputs = filter(OUTPUT.fullmatch, self.objects)
        return {key for key in outputs if round_of(key) not in self.manifests}

    def is_stored(self, update):
        return update.key in self.objects and self.objects[update.key].etag == update.etag

    def participants(self, number):
        """List the trainings that belong in a model, whatever its manifest says."""
        return self._participants[number]

    def fresh_participants(self, number):
        """List the participants that are not stale. A skipped round makes no update stale."""
        earlier = [other for other in self.manifests if other < number]
        newest = max((other for other in earlier if (other, number) not in self._forks), default=0)
        return [training for training in self.participants(number) if training.round > newest]

    def claimed_participants(self, number):
        rows = self.manifests[number]["participants"]
        return [self.updates[row["key"], row["etag"]] for row in rows]

    def record_write(self, key):
        self.writes += 1
        stored = self.objects.get(key)
        number = round_of(key)
        if stored is None:
            gone = [number for number in self.models if not self.has_model(number)]
            self.deleted_models += sorted(set(gone) - set(self.deleted_models))
            return
        if key == model_key(number):
            self.models[number] = safetensors.numpy.load(stored.body)
            self.model_rounds[stored.etag] = number
        elif key == f"{model_key(number)}.manifest.json":
            self._record_commit(number, json.loads(stored.body))
        elif key == SUMMARY:
            self.summaries.append(stored.body)
        elif key == f"{POINTER}.access/.expired.json":
            self.expired = tuple(json.loads(stored.body)["members"])
        elif key.startswith("restarts/"):
            for restart in json.loads(stored.body)["history"]:
                self.dropped |= {*restart["discarded"], *restart["abandoned"]}
                self.discarded |= set(restart["discarded"])
        elif update := re.fullmatch(r"\d+/updates/(\w+)\.safetensors", key):
            own = [training for training in self.trainings if training.site == update[1]]
            self.updates.setdefault((key, stored.etag), own[-1])
            self._update_keys.setdefault(number, {})[update[1]] = key
        elif re.fullmatch(rf"{POINTER}\.access/\w+/.+", key):
            self.access[key] = json.loads(stored.body)

    def _record_commit(self, number, manifest):
        if number not in self.manifests:
            limits = [spec["rounds"] for spec in self.specs[1:]]
            for later in self.manifests:
                if any(number <= limit < later for limit in limits):
                    self._forks.add((number, later))
        self.manifests[number] = manifest
        self.deleted_before.setdefault(number, len(self.deleted_models))
        self._participants[number] = self.folded[manifest["round"]]
        if f"{self.before(number)}/state/momentum.safetensors" not in self.objects:
            self.lost_states.add(number)
