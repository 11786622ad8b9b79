"""Format documents for snapshots, keeping field order and masking volatile values."""

import json

from golden.federations import NOW

VOLATILE = frozenset(
    {
        # times and durations
        "started", "finished", "reduce_started", "committed", "decided", "seconds",
        # memory usage
        "peak_rss_bytes", "max_reducer_rss_bytes",
        # the CPU
        "kernels", "attempt_kernels",
        # versions
        "reducer", "gradsharding", "python",
    }
)  # fmt: skip
"""Fields that appear in snapshots with a placeholder value."""

WIDTH = 100


def shown(document, store=None):
    """Format a document, replacing the URLs of ``store`` by their permissions and digests by names."""
    return written(pinned(document, store)) + "\n"


def pinned(value, store):
    """Replace volatile values with placeholders."""
    if isinstance(value, dict):
        return {
            name: f"<{name}>" if name in VOLATILE and item is not None else pinned(item, store)
            for name, item in value.items()
        }
    if isinstance(value, list):
        return [pinned(item, store) for item in value]
    if isinstance(value, str) and store is not None:
        if value.startswith(store.origin):
            claims = store.claims(value)
            claims["lifetime"] = claims.pop("expires") - NOW
            return " ".join(f"{name}={item}" for name, item in claims.items() if item is not None)
        for digest, name in store.names.items():
            value = value.replace(digest, name)
    return value


def written(value, indent=""):
    """Format JSON with one field per line and short lists on a single line."""
    deeper = indent + " "
    if isinstance(value, dict) and value:
        rows = [f"{deeper}{written(name)}: {written(item, deeper)}" for name, item in value.items()]
        return "{\n" + ",\n".join(rows) + f"\n{indent}}}"
    text = json.dumps(value, ensure_ascii=False)
    if isinstance(value, list) and ("{" in text or len(text) > WIDTH):
        rows = [deeper + written(item, deeper) for item in value]
        return "[\n" + ",\n".join(rows) + f"\n{indent}]"
    return text
