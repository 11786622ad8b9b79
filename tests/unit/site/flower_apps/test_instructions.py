"""The configs that travel with a Flower app's model."""

import pytest

from gradsharding._site.flower_apps.instructions import (
    Instructions,
    node_id,
    read_instructions,
    with_settings,
)
from gradsharding._site.joining.errors import SetupError
from gradsharding._tools.trials.flower.resuming import compare_configs
from gradsharding.sdk import UsageError


def instructions(*train):
    keys = {"run_id": "r", "arrays_key": "a", "config_key": "c", "weight_key": "w"}
    return Instructions(names=["b", "a"], is_legacy=False, train=list(train), evaluate=[], **keys)


def test_values_keep_their_types(tmp_path):
    written = instructions({"lr": 1.0, "epochs": 1, "keys": [b"\x00"], "limit": float("inf")})
    written.write(tmp_path)
    assert repr(read_instructions(tmp_path)) == repr(written)


def test_added_rounds_count_on():
    one = instructions({"server-round": 1, "num_rounds": 1})
    assert one.config("train", 4) == {"server-round": 4, "num_rounds": 1}
    two = instructions({"rnd": 1, "epochs": 1}, {"rnd": 2, "epochs": 2})
    assert two.config("train", 4) == {"rnd": 4, "epochs": 2}


def test_resuming_rejects_an_edited_number_and_warns_of_other_changes():
    first = {"lr": 0.1, "path": "monday"}
    stored = instructions(first)
    assert list(compare_configs(stored, instructions(first, first))) == []
    tuesday = first | {"path": "tuesday"}
    of_path, of_added_round = compare_configs(stored, instructions(tuesday, tuesday))
    assert "tuesday" in of_path
    assert "added rounds" in of_added_round
    with pytest.raises(UsageError, match=r"lr=0\.2"):
        list(compare_configs(stored, instructions(first | {"lr": 0.2})))


def test_rounds_that_continue_a_schedule_need_a_setting():
    stored = instructions({"lr": 0.1})
    longer = instructions({"lr": 0.1}, {"lr": 0.05})
    with pytest.raises(UsageError, match=r"round 2 is lr=0\.05"):
        list(compare_configs(stored, longer))
    assert list(compare_configs(stored, longer, {"lr": 0.05})) == []


def test_trial_with_the_node_ids_of_an_earlier_release_resumes():
    config = {"leader": node_id("north"), "lr": 0.1}
    wanted = instructions(config)
    (warning,) = compare_configs(instructions(config | {"leader": 2}), wanted, sites=["north"])
    assert "leader=2 " in warning
    with pytest.raises(UsageError, match=r"lr=0\.2"):
        list(compare_configs(instructions(config | {"lr": 0.2}), wanted, sites=["north"]))


def test_setting_keeps_a_float():
    merged = with_settings({"lr": 0.1, "epochs": 1}, {"lr": 1, "epochs": 2})
    assert repr(merged) == repr({"lr": 1.0, "epochs": 2})


@pytest.mark.parametrize("content", [None, "", "[]", '{"hidden_size": 8}', '{"flower": 1}'])
def test_model_of_another_series_is_rejected(tmp_path, content):
    if content is not None:
        (tmp_path / "config.json").write_text(content)
    with pytest.raises(SetupError, match="init --flower"):
        read_instructions(tmp_path)
