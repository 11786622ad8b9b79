"""Name the sites that the successful rounds of a series lacked, and those rounds. No I/O."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from gradsharding._coordinator.rounds.participation import Participation
from gradsharding._shared.text import abbreviate, and_more, format_count, format_rounds
from gradsharding._tools.reports.report import RoundSummary

_NAMED_SITES = 5
_NAMED_GROUPS = 5


class LeftOut(NamedTuple):
    """A site whose update is not in the model of a round."""

    site: str
    round: int
    outcome: Participation


def left_out(rounds: Iterable[RoundSummary], status: str) -> list[LeftOut]:
    """List the outcomes with this status, in the rounds whose models count."""
    return [
        LeftOut(site, summary.round, outcome)
        for summary in rounds
        if summary.state == "Succeeded" and not summary.discarded
        for site, outcome in summary.clients.items()
        if outcome.status == status
    ]


def describe_sites(entries: Sequence[LeftOut]) -> str:
    """Group the sites by their rounds, such as ``a, b in rounds 1-3; c in round 2``."""
    rounds_by_site: dict[str, list[int]] = defaultdict(list)
    for entry in entries:
        rounds_by_site[entry.site].append(entry.round)
    sites_by_rounds: dict[tuple[int, ...], list[str]] = defaultdict(list)
    for site, numbers in rounds_by_site.items():
        sites_by_rounds[tuple(numbers)].append(site)
    groups = sorted(sites_by_rounds, key=len, reverse=True)
    named = [
        f"{abbreviate(sites_by_rounds[numbers], _NAMED_SITES)} in {format_rounds(numbers)}"
        for numbers in groups[:_NAMED_GROUPS]
    ]
    omitted = sum(len(sites_by_rounds[numbers]) for numbers in groups[_NAMED_GROUPS:])
    return "; ".join(named) + and_more(omitted, "; and ")


def describe_counts(sites: Iterable[str]) -> str:
    """Count how often each site is listed, such as ``a in 3 rounds; b, c in 1 round``."""
    sites_by_count: dict[int, list[str]] = defaultdict(list)
    for site, count in Counter(sorted(sites)).most_common():
        sites_by_count[count].append(site)
    return "; ".join(
        f"{', '.join(names)} in {format_count(count, 'round')}"
        for count, names in sites_by_count.items()
    )


def exclusion_warning(rounds: Iterable[RoundSummary]) -> str | None:
    """Warn of excluded updates, because a curve looks healthy without the sites that diverged."""
    excluded = left_out(rounds, "Excluded")
    if not excluded:
        return None
    first = excluded[0]
    return (
        f"updates were excluded: {describe_sites(excluded)}. The models and training metrics of "
        f"those rounds cover only the other sites. In round {first.round}, the update of "
        f"{first.site} {first.outcome.reason}"
    )
