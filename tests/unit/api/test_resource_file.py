"""Resource files with several documents, lists and Secrets."""

import base64
import json
from functools import partial

import pytest
import yaml
from support.round_kit import manifest
from support.round_text import load_round
from support.series_kit import series

from gradsharding._tools.session.arguments import VARIABLE, secret_for
from gradsharding._tools.session.connections import certificates, credentials, open_client
from gradsharding._tools.session.resources import read_resource
from gradsharding._tools.session.store_options import StoreOptions
from gradsharding.api.files.resource_file import resource_in_mapping, resource_in_yaml
from gradsharding.api.series import load_series, parse_series
from gradsharding.api.spec import parse_round
from gradsharding.errors import ResourceError, StoreRefused

PASSWORD = "hunter2" * 6
NOISY = {
    "clipping": {"maxNorm": 1},
    "noise": {"multiplier": 1, "secretName": "store"},
    "weighting": "Uniform",
}
STORE = {"endpoint": "http://store.test:9000", "credentialsSecretName": "store"}
ROUND = manifest(store=STORE)
OTHER = "kind: ConfigMap\nmetadata: &m {name: a}\ndata: {<<: *m, b: !!binary aGk=}\n"


def secret(section="stringData", namespace=None, **values):
    values = {"accessKey": "reader", "secretKey": PASSWORD} | values
    if section == "data":
        values = {key: base64.b64encode(text.encode()).decode() for key, text in values.items()}
    metadata = {"name": "store", "namespace": namespace}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, section: values}


def as_list(*items):
    return {"apiVersion": "v1", "kind": "List", "items": list(items)}


def load(*documents):
    return load_round(yaml.safe_dump_all(documents), "round.yaml")


@pytest.fixture
def no_credentials(monkeypatch, tmp_path):
    for name in ("ACCESS_KEY_ID", "ACCESS_KEY", "PROFILE", "CA_BUNDLE"):
        monkeypatch.delenv(f"AWS_{name}", raising=False)
    for name in ("AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"):
        monkeypatch.setenv(name, str(tmp_path / "none"))
    monkeypatch.delenv(VARIABLE, raising=False)


@pytest.mark.parametrize(
    ("document", "parse", "load_text"),
    [(ROUND, parse_round, load_round), (series(), parse_series, load_series)],
)
@pytest.mark.parametrize(
    "write",
    [
        lambda one: f"---\n{yaml.safe_dump(one)}---\n",
        lambda one: f"---\n# Source: empty.yaml\n---\n{yaml.safe_dump(one)}...\n",
        lambda one: yaml.safe_dump_all([secret(), one]),
        lambda one: f"{yaml.safe_dump(one)}---\n{OTHER}",
        lambda one: yaml.safe_dump(as_list(secret(), one)),
        lambda one: json.dumps(as_list(one) | {"kind": f"{one['kind']}List"}),
    ],
)
def test_resource_is_found(tmp_path, document, parse, load_text, write):
    assert load_text(write(document), "a.yaml") == parse(document)
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        (tmp_path / "a.yaml").write_text(write(document), encoding=encoding)
        assert read_resource(tmp_path / "a.yaml") == parse(document)


def test_mapping_may_be_a_list():
    found = read_resource(as_list(secret(), series()))
    assert found == parse_series(series())
    assert found.round(1, None).secrets.get("store", "secretKey") == PASSWORD


@pytest.mark.parametrize(
    ("documents", "pattern"),
    [
        ([ROUND, series()], r"line \d+.*2 rounds.*AggregationRound/test.*AggregationSeries/digits"),
        ([as_list(ROUND, manifest())], "2 rounds"),
        ([secret()], "AggregationRound.*Secret/store"),
        ([as_list()], "AggregationRound"),
        ([ROUND, {"suspend": True}], "no kind"),
        ([ROUND, PASSWORD], "no kind"),
        ([secret(), ROUND | {"kind": "AggregationRund"}], "kind.*AggregationRund"),
    ],
)
def test_ambiguous_file_is_rejected(documents, pattern):
    with pytest.raises(ResourceError, match=f"^round.yaml.*{pattern}") as raised:
        load_round(yaml.safe_dump_all(json.loads(json.dumps(documents))), "round.yaml")
    assert "hunter2" not in str(raised.value)


def test_missing_separator_is_rejected():
    with pytest.raises(ResourceError, match="duplicate key 'apiVersion'"):
        load_round(yaml.safe_dump(secret()) + yaml.safe_dump(ROUND), "round.yaml")


def test_resource_cannot_expand_anchor_of_another_item():
    text = "kind: List\nitems:\n- {kind: A, a: &a [1]}\n- {kind: AggregationRound, spec: *a}\n"
    with pytest.raises(ResourceError, match=r"line 4.*anchors"):
        load_round(text, "round.yaml")


@pytest.mark.parametrize("value", ["*ZZ", "@ZZ", "!ZZ!x y", '"a\\Z"', '"\\xZZ"', "&Z^", "|Z", "%Z"])
def test_syntax_error_does_not_quote_secret(value):
    with pytest.raises(ResourceError, match="line 3") as raised:
        load_round(f"kind: Secret\nstringData:\n  secretKey: {value}\n", "round.yaml")
    assert not set("Z@^%") & set(str(raised.value))


@pytest.mark.parametrize(
    ("text", "keyword"),
    [("kind: Secret\n\ta: b", "TAB"), ("```yaml\n", "Markdown"), ("a:\xa0b\nc: d", "U.00A0")],
)
def test_pasted_character_is_named(text, keyword):
    with pytest.raises(ResourceError, match=keyword):
        load_round(text, "round.yaml")


@pytest.mark.parametrize("value", ["[*.running_var]", "\n- *_var", "[a, *lora_*]"])
def test_unquoted_pattern_gets_the_advice_to_quote_it(value):
    with pytest.raises(ResourceError, match=r"line \d.*quotes"):
        load_round(f"buffers: {value}\n", "round.yaml")


@pytest.mark.usefixtures("no_credentials")
def test_unnamed_secret_is_pointed_out():
    with pytest.raises(StoreRefused, match="credentialsSecretName"):
        credentials(None, load(secret(), manifest()))


@pytest.mark.usefixtures("no_credentials")
@pytest.mark.parametrize("section", ["data", "stringData"])
def test_secret_supplies_missing_credentials(section, monkeypatch):
    spec = load(secret(section), ROUND).with_output_key("other.safetensors")
    client = open_client("federation", StoreOptions(endpoint=STORE["endpoint"]), spec)
    for provider in (credentials(None, spec), client.credentials):
        found = provider.retrieve()
        assert (found.access_key, found.secret_key) == ("reader", PASSWORD)
    assert "hunter2" not in f"{spec!r}{spec.secrets!r}{spec.to_manifest()}"
    with pytest.raises(StoreRefused, match="typo"):
        credentials("typo", spec)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "mine")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "also mine")
    assert credentials(None, spec).retrieve().access_key == "mine"


@pytest.mark.usefixtures("no_credentials")
def test_secret_of_another_namespace_is_not_used():
    documents = secret(namespace="a"), ROUND | {"metadata": {"name": "test", "namespace": "b"}}
    with pytest.raises(StoreRefused) as raised:
        credentials(None, load(*documents))
    assert raised.value.code == "NoCredentials"


@pytest.mark.usefixtures("no_credentials")
def test_invalid_secret_fails_only_when_used():
    spec = load(secret("data") | {"data": {"accessKey": f"{PASSWORD}!"}}, ROUND)
    with pytest.raises(ResourceError, match=r"accessKey.*base64") as raised:
        credentials(None, spec)
    assert "hunter2" not in str(raised.value)


@pytest.mark.usefixtures("no_credentials")
def test_secret_with_aws_keys_supplies_credentials():
    values = {"AWS_ACCESS_KEY_ID": "a\n", "AWS_SECRET_ACCESS_KEY": "b", "AWS_SESSION_TOKEN": "c"}
    spec = load(secret() | {"stringData": values | {"sessionToken": "other"}}, ROUND)
    found = credentials(None, spec).retrieve()
    assert (found.access_key, found.secret_key, found.session_token) == ("a", "b", "c")


@pytest.mark.usefixtures("no_credentials")
@pytest.mark.parametrize(
    ("read", "key"), [(partial(credentials, None), "accessKey"), (certificates, "ca.crt")]
)
def test_missing_key_lists_names_but_no_values(read, key):
    values = {"user": PASSWORD, f"secretKey:{PASSWORD}": None}
    document = manifest(store=STORE | {"caSecretName": "store"})
    with pytest.raises(ResourceError, match=f"no key {key} .*user, 1 with an invalid") as raised:
        read(load(secret() | {"stringData": values}, document))
    assert "hunter2" not in str(raised.value)


@pytest.mark.usefixtures("no_credentials")
def test_secret_supplies_noise_and_certificates(monkeypatch):
    document = manifest(
        store=STORE | {"caSecretName": "store"}, aggregation=NOISY, updates_content="Deltas"
    )
    spec = load(document, secret(noise=PASSWORD, **{"ca.crt": "PEM"}))
    assert (secret_for(spec), certificates(spec)) == (PASSWORD.encode(), "PEM")
    monkeypatch.setenv(VARIABLE, "x" * 32)
    assert secret_for(spec) == b"x" * 32


def nested_aliases():
    levels = (f"a{n}: &a{n} [{f'*a{n - 1},' * 9}]\n" for n in range(1, 12))
    return f"kind: ConfigMap\na0: &a0 x\n{''.join(levels)}"


@pytest.mark.parametrize(
    "text",
    [
        f"kind: AggregationSeries\na: &a {'x' * 100_000}\nb: [{'*a,' * 40_000}]",
        f"kind: List\nitems: [&a {{kind: Secret, data: {'x' * 100_000}}}, {'*a,' * 40_000}]",
        f"&a {{kind: List, items: [{'*a,' * 40_000}]}}",
        nested_aliases(),
    ],
    ids=["text", "secret", "itself", "nested"],
)
def test_aliases_that_expand_too_far_are_rejected(text):
    with pytest.raises(ResourceError, match=r"^a.yaml, line \d+.*aliases.*1048576"):
        load_series(text, "a.yaml")


def test_certificate_may_be_repeated_by_aliases():
    other = f"kind: ConfigMap\ndata: {{a: &ca {'x' * 128_000}, b: *ca, c: *ca}}\n"
    assert load_round(f"{other}---\n{yaml.safe_dump(ROUND)}", "a.yaml") == parse_round(ROUND)


def test_secret_with_many_keys_is_read_in_one_pass():
    class Counted(dict):
        reads = 0

        def items(self):
            self.reads += 1
            return super().items()

    keys = Counted({f"k{number}": "x" for number in range(25_000)})
    found = resource_in_mapping(as_list(secret() | {"stringData": keys}, ROUND))
    assert (found.secrets.get("store", "k24999"), keys.reads) == ("x", 1)


@pytest.mark.parametrize("folder", ["UDEADBEEF", "U00110000"])
def test_windows_path_with_an_invalid_escape_is_located(folder):
    with pytest.raises(ResourceError, match=r"^a.yaml, line 2, column 4: .*single quotes"):
        load_round(f'kind: A\na: "C:\\{folder}"', "a.yaml")
    assert resource_in_yaml(f"a: 'C:\\{folder}'", "a.yaml").document == {"a": f"C:\\{folder}"}


@pytest.mark.parametrize(
    ("body", "pattern"),
    [
        ("kind: Ä".encode("latin-1"), "not UTF-8"),
        ("kind: A\nb: \x01".encode("utf-16"), r"line 2, column 4.*U\+0001"),
    ],
)
def test_undecodable_file_is_rejected(tmp_path, body, pattern):
    (tmp_path / "a.yaml").write_bytes(body)
    with pytest.raises(ResourceError, match=pattern):
        read_resource(tmp_path / "a.yaml")
