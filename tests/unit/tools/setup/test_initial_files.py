"""A series sends its sites only the files of the initial folder that loaders read."""

from support.small_updates import weights

from gradsharding._coordinator.rounds.collection.config_files import CONFIGS
from gradsharding._tools.setup.initial_model import find_initial_model

LOADED = [
    "config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json", "vocab.txt",
    "merges.txt", "target_vocab.json", "entity_vocab.json", "audio_tokenizer_config.json",
    "vocab-src.json", "spiece.model", "chat_template.jinja", "1_Pooling/config.json",
    "sentence_xlm-roberta_config.json", "qformer_tokenizer/vocab.txt",
    "additional_chat_templates/tools.jinja", "source.spm",
]  # fmt: skip
PRIVATE = [
    "s3_config.json", "data/train_tokens.json", "patient_vocab.txt", "letter_template.txt",
    "notes_word2vec.model", "diagnosis.codes", "letter.jinja", "secrets/config.json",
]  # fmt: skip


def test_credentials_and_data_stay_at_the_coordinator(tmp_path):
    (tmp_path / "model.safetensors").write_bytes(weights(1))
    for name in (*LOADED, *PRIVATE):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("{}")

    model = find_initial_model(tmp_path, CONFIGS, 1 << 20)

    assert sorted(model.config) == sorted(LOADED)
    (warning,) = model.warnings
    assert all(repr(name) in warning.message for name in PRIVATE)


def test_pipeline_keeps_the_configs_of_its_components(tmp_path):
    names = ["model_index.json", "scheduler/scheduler_config.json"]
    (tmp_path / "model.safetensors").write_bytes(weights(1))
    (tmp_path / "scheduler").mkdir()
    for name in names:
        (tmp_path / name).write_text("{}")

    assert sorted(find_initial_model(tmp_path, CONFIGS, 1 << 20).config) == names
