"""Upload a local model as the single safetensors file that a series starts from, with its config."""

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from gradsharding._shared.transfer_sizes import PART_BYTES
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.objects.options import Progress, UploadOptions
from gradsharding._site.transport.objects.receiving import source_of
from gradsharding._site.transport.objects.sending import send
from gradsharding._site.transport.objects.shard_layout import read_stored_header
from gradsharding._site.transport.objects.stored import Destination, KeyExists
from gradsharding._site.transport.sources.content import (
    Content,
    ContentWithHeader,
    FileContent,
    header_of,
)
from gradsharding._site.transport.sources.conversion import (
    converted,
    names_before_conversion,
    needs_conversion,
)
from gradsharding._site.transport.sources.model_folder import (
    ModelFolder,
    config_metadata,
    files_below,
    find_model,
)
from gradsharding._site.transport.sources.shards import (
    ModelFile,
    OpenFiles,
    as_one_file,
    open_shards,
)
from gradsharding.errors import ModelWarning, StoreRefused, UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import HEADER_LIMIT, TensorEntry, UpdateHeader, npy, safetensors
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.buffers import BUFFERS, mark_in
from gradsharding.formats.metadata.content import is_marked_deltas
from gradsharding.formats.metadata.encoding import not_a_model
from gradsharding.formats.metadata.loaders import ORDER, TORCHAO_NAMES
from gradsharding.formats.metadata.order import (
    SAVED_ORDER,
    in_marked_order,
    in_unmarked_order,
    order_mark,
)
from gradsharding.formats.metadata.preparation import PREPARATION
from gradsharding.formats.names import (
    LOADED_STEMS,
    MLX_ADAPTER,
    incomplete_reason,
    is_config_path,
    weights_stem,
)
from gradsharding_reducer.presence import is_file

_LOADED = re.compile(
    r"""(   # transformers, PEFT and quantizers
        (adapter|generation|processor|(video_)?preprocessor|(audio_)?tokenizer)_config
        | config | quant(ize|ization)?_config | hf_quant_config
        | tokenizer | added_tokens | special_tokens_map | normalizer | chat_template
        | (target_|entity_)?vocab | vocab-(src|tgt)
        # sentence-transformers
        | modules | config_sentence_transformers
        | sentence_(bert|albert|camembert|distilbert|roberta|xlm-roberta|xlnet)_config
        | (router|cnn|lstm|wordembedding|phrasetokenizer|whitespacetokenizer)_config
        # diffusers and OpenCLIP
        | model_index | scheduler_config | open_clip_config
    )\.json
    | (vocab|merges)\.txt
    | (tokenizer|tiktoken|spiece|spm(_char)?|sentencepiece(\.bpe)?)\.model
    | (source|target)\.spm | bpe\.codes | vocab\.bpe | prophetnet\.tokenizer
    | (qwen|cl100k_base)\.tiktoken | chat_template\.jinja""",
    re.VERBOSE,
)
"""The files that loaders read. Others may hold training data or credentials."""

_MODULE_FOLDER = re.compile(r"(\w+_)?[0-9]+_\w+|\w*tokenizer\w*")
"""The folders of sentence-transformers' modules, and of a processor's further tokenizers."""

_CHAT_TEMPLATE = re.compile(r"(.*/)?additional_chat_templates/[^/]+\.jinja")
"""transformers loads every template in this folder."""

_STORED_NAMES = (*(f"{stem}.safetensors" for stem in LOADED_STEMS), MLX_ADAPTER)

_SKIPPED_FOLDER = re.compile(r"\..*|(tmp-)?checkpoint-[0-9]+|__pycache__|__MACOSX")


@dataclass(frozen=True, slots=True)
class InitialModel:
    """A local model, before its weights are read.

    Attributes:
        name: The file name under which the model's library loads the weights.
        weights: The local weights, as one file or an index.
        config: The config and tokenizer files, by relative path.
        metadata: Entries to add to the safetensors header.
        warnings: The files that are left out.
    """

    name: str
    weights: ModelFolder
    config: Mapping[str, Path]
    metadata: Mapping[str, str]
    warnings: tuple[ModelWarning, ...]


@dataclass(frozen=True, slots=True)
class StoredModel:
    """An initial model in the store.

    Attributes:
        bytes: The size of its weights and config files.
        bytes_sent: Sent by this upload.
        tensors: The tensors of the stored weights, after any conversion.
        warnings: The files and tensors that were left out.
    """

    bytes: int
    bytes_sent: int
    tensors: Sequence[TensorEntry]
    warnings: tuple[ModelWarning, ...]


def find_initial_model(source: Path, entry_points: Collection[str], max_bytes: int) -> InitialModel:
    """Select the weights and config files of a model.

    Args:
        source: A file or folder that ``upload`` accepts. Only a folder has config files.
        entry_points: The config files from which loaders start. Without one, no config is used.
        max_bytes: The size of the largest config file that rounds copy.

    Raises:
        UpdateError: A folder holds no single complete model, or its config is invalid.
    """
    is_folder = source.is_dir()
    weights = find_model(source) if is_folder else ModelFolder(source, ())
    stem = weights_stem([weights.weights.name])
    files = _config_candidates(source) if is_folder else {}
    config = {
        name: path
        for name, path in files.items()
        if is_config_path(name) and _is_loaded(name, files) and path.stat().st_size <= max_bytes
    }
    if config.keys().isdisjoint(entry_points):
        config = {}
    warnings = weights.warnings
    if left_out := sorted(files.keys() - config.keys()):
        message = (
            f"files of {source} are not uploaded: {listed(left_out, 8)}. Only the config and "
            f"tokenizer files of a model or adapter are, up to {max_bytes >> 20} MiB each. If the "
            "model's loader needs others, distribute them to the clients."
        )
        warnings += (ModelWarning(WarningCode.CONFIG_LEFT_OUT, message),)
    metadata = config_metadata(source) if is_folder else {}
    is_mlx = weights.weights.name == MLX_ADAPTER and "adapter_config.json" in config
    name = MLX_ADAPTER if is_mlx else f"{stem}.safetensors"
    return InitialModel(name, weights, config, metadata, warnings)


def _is_loaded(path: str, paths: Collection[str]) -> bool:
    """Check whether a loader reads this one of a model folder's files."""
    if _CHAT_TEMPLATE.fullmatch(path):
        return True
    *folders, name = path.split("/")
    is_pipeline = "model_index.json" in paths  # diffusers gives its components any names
    if folders and not is_pipeline and not _MODULE_FOLDER.fullmatch(folders[0]):
        return False
    return _LOADED.fullmatch(name) is not None


def _config_candidates(folder: Path) -> dict[str, Path]:
    """List the files that a loader might need besides the weights, code included."""
    return {
        name: path
        for name, path in files_below(folder, _SKIPPED_FOLDER).items()
        if (is_config_path(path.name) or path.suffix == ".py")
        and ".index." not in path.name
        and is_file(path)
    }


def upload_initial_model(
    model: InitialModel,
    store: Access,
    folder: str,
    *,
    parallel: int,
    progress: Progress,
    check: Callable[[Sequence[TensorEntry], str], None] = lambda _tensors, _mark: None,
) -> StoredModel:
    """Store the weights and config files in ``folder``, unless any of them conflicts.

    ``check`` receives the tensors, after any conversion, and the file's mark of buffers. It may
    raise before anything is sent.

    Raises:
        UpdateError: The model is invalid.
        StoreRefused: The folder holds another model (code ``KeyExists``), or a request was denied.
        StoreUnreachable: The store did not respond after retries.
    """
    with _single_file(model) as (weights, warnings, metadata), ExitStack() as opened:
        tensors = header_of(weights, safetensors, HEADER_LIMIT).tensors
        check(tensors, mark_in(metadata))
        weights = _with_order(weights, model.weights.weights, metadata)
        files = {folder + model.name: weights} | {
            folder + name: opened.enter_context(FileContent(path))
            for name, path in model.config.items()
        }
        for key in (folder + name for name in _STORED_NAMES):
            if key not in files and _is_stored(store, key):
                raise _conflict(store, key)
        missing = {key: file for key, file in files.items() if not _has_content(store, key, file)}
        total = sum(file.size for file in missing.values())
        done = 0
        sent = 0
        for key, content in missing.items():
            options = UploadOptions(parallel, progress).within(done, total)
            try:
                sent += send(content, store, key, {}, options).bytes_sent
            except KeyExists:
                raise _conflict(store, key) from None
            done += content.size
        size = sum(file.size for file in files.values())
        return StoredModel(size, sent, tensors, (*model.warnings, *warnings))


def check_stored_model(model: InitialModel, store: Access, folder: str) -> None:
    """Check that ``folder`` holds this model's tensors and config files.

    The stored file may have another name and lack some metadata, as in trials of earlier releases.

    Raises:
        UpdateError: The model is invalid.
        StoreRefused: The folder holds another model or none (code ``KeyExists``).
    """
    for key in (folder + name for name in _STORED_NAMES):
        if response := store.head(key):
            break
    else:
        raise _conflict(store, folder + model.name)
    front = read_stored_header(source_of(key, response), store)
    stored = safetensors.parse(front, response.size)
    with _single_file(model) as (unordered, _, metadata):
        weights = _with_order(unordered, model.weights.weights, metadata)
        own = header_of(weights, safetensors, HEADER_LIMIT)
        if _layout(stored) != _layout(own) or stored.metadata.items() - own.metadata.items():
            raise _conflict(store, key)
        _has_content(
            store, key, ContentWithHeader(front, [(weights, own.data_start, weights.size)])
        )
    for name, path in model.config.items():
        with FileContent(path) as file:
            _has_content(store, folder + name, file)


def _layout(header: UpdateHeader) -> list[tuple[object, ...]]:
    """Return the name, dtype and shape of each tensor, in the order of their data."""
    return [tensor[:3] for tensor in sorted(header.tensors, key=lambda tensor: tensor.start)]


def _with_order(weights: Content, source: Path, metadata: Mapping[str, str]) -> Content:
    """Add the user's order of the tensors, if there is one to add."""
    header = header_of(weights, safetensors, HEADER_LIMIT)
    stored = {tensor.name for tensor in header.tensors}
    names = []
    if source.name.lower().endswith(".npz") and needs_conversion(source):
        names = [name for name in names_before_conversion(source) if name in stored]
    elif SAVED_ORDER in metadata:
        names = in_marked_order([tensor.name for tensor in header.tensors], metadata[SAVED_ORDER])
    mark = order_mark(names, ORDER)
    if not mark:
        return weights
    # Loaders accept a file without metadata, but not metadata without a format.
    own = header.metadata or safetensors.PYTORCH
    front = safetensors.write(header.tensors, {**own, **mark})
    return ContentWithHeader(front, [(weights, header.data_start, weights.size)])


def _file_order_mark(files: Sequence[ModelFile], metadata: Mapping[str, str]) -> dict[str, str]:
    """Mark the order in which ``load`` reads these files, unless they have a mark.

    Even sorted names need one, because a site puts the tensors that it keeps after the others.
    """
    if ORDER in metadata:
        return {}
    if TORCHAO_NAMES in metadata:  # Its loader needs all the room that rounds have for metadata.
        return {}
    names = [tensor.name for _, header in files for tensor in header.tensors]
    return order_mark(in_unmarked_order(names), SAVED_ORDER)


def _is_stored(store: Access, key: str) -> bool:
    """Check for an object. Without ListBucket, AWS denies requests for missing keys."""
    try:
        return store.head(key) is not None
    except StoreRefused as error:
        if error.code != "AccessDenied":
            raise
        return False


def _has_content(store: Access, key: str, content: Content) -> bool:
    """Check whether a key holds this content. Raises StoreRefused if it holds other content."""
    destination = Destination(store, key, content, {}, store.cut(key, content.size, PART_BYTES)[0])
    stored = destination.head()
    if stored is not None and not destination.matches(stored):
        raise _conflict(store, key)
    return stored is not None


def _conflict(store: Access, key: str) -> StoreRefused:
    return StoreRefused(
        f"The key {key!r} in bucket {store.bucket!r} already belongs to a different model. "
        "Choose another prefix for this series, or delete the objects of the existing one.",
        "KeyExists",
    )


@contextmanager
def _single_file(
    model: InitialModel,
) -> Iterator[tuple[Content, Sequence[ModelWarning], Mapping[str, str]]]:
    """Validate the weights, and yield them as one file, with warnings and the source's metadata."""
    source = model.weights.weights
    warnings: Sequence[ModelWarning] = ()
    with ExitStack() as opened:
        if model.weights.is_multi_file:
            files, metadata = open_shards(source, opened.enter_context(OpenFiles()))
        else:
            if (problem := incomplete_reason(source.name)) is not None:
                raise problem
            if needs_conversion(source):
                source, warnings = opened.enter_context(converted(source, None))
            file = opened.enter_context(FileContent(source))
            is_npy = source.suffix == ".npy" or file.read(0, min(6, file.size)) == npy.MAGIC
            header = header_of(file, npy if is_npy else safetensors, HEADER_LIMIT)
            files = [ModelFile(file, header)]
            metadata = header.metadata
        if is_marked_deltas(metadata):
            raise UpdateError(
                "the file's metadata key gradsharding.content is Deltas, but a series starts from "
                "a model's weights"
            )
        for _, header in files:
            if reason := not_a_model(header):
                raise UpdateError(f"a series cannot start from {source}: {reason}")
        # These marks describe one save, and not the model. With them, a repeated `init` could conflict.
        marks = (BUFFERS, SAVED_ORDER, *PREPARATION)
        kept = {key: value for key, value in metadata.items() if key not in marks}
        whole: Content
        if model.weights.is_multi_file or model.metadata or is_npy:
            whole = as_one_file(files, {**kept, **model.metadata})
        elif kept != metadata:
            data = (file, header.data_start, file.size)
            whole = ContentWithHeader(safetensors.write(header.tensors, kept), [data])
        else:
            whole = file
        yield whole, warnings, {**_file_order_mark(files, metadata), **metadata}
