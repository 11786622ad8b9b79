"""The deliberate breaks of the last release's interface. Empty the list after each freeze."""

from compatibility.superset import breaks

# Parts of the reported lines. A user who meets one finds it in the changelog's upgrade steps.
ANNOUNCED = ()


def unannounced_breaks(released, current):
    found = breaks(released, current)
    return [line for line in found if not any(part in line for part in ANNOUNCED)]
