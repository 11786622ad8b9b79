"""The key under which a member stores its update. ``formats/names.py`` parses it.

The coordinator signs URLs for this key, sites write it, and secure rounds look for it, so all of
them must agree.
"""


def update_key(prefix: str, member: str) -> str:
    """Return the key of a member's update under a round's prefix."""
    return f"{prefix}{member}.safetensors"
