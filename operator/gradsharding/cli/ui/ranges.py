"""Write round numbers as ranges, such as ``3-5, 8``."""

from collections.abc import Sequence

MAX_RANGES = 12


def runs_of(numbers: Sequence[int]) -> list[tuple[int, int]]:
    """Merge ascending numbers into inclusive ranges."""
    runs: list[tuple[int, int]] = []
    for number in numbers:
        if runs and runs[-1][1] == number - 1:
            runs[-1] = (runs[-1][0], number)
        else:
            runs.append((number, number))
    return runs


def format_ranges(numbers: Sequence[int]) -> str:
    """Format ascending numbers, such as ``3-5, 8``."""
    runs = runs_of(numbers)
    labels = [
        f"{first}" if first == last else f"{first}-{last}" for first, last in runs[:MAX_RANGES]
    ]
    if len(runs) > MAX_RANGES:
        labels.append(f"... ({len(numbers)} in total)")
    return ", ".join(labels)


def format_rounds(numbers: Sequence[int]) -> str:
    """Name ascending rounds, such as ``round 3`` or ``rounds 3-5, 8``."""
    noun = "round" if len(numbers) == 1 else "rounds"
    return f"{noun} {format_ranges(numbers)}"
