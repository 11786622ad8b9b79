"""What the terms of a roster protect against, in plain words for those who pin it."""

from typing import NamedTuple

from gradsharding._shared.secure.roster import Roster


class Share(NamedTuple):
    """A member's fraction of the total weight in a sum."""

    member: str
    fraction: float


def largest_share(roster: Roster) -> Share:
    """Return the share of the heaviest member when it survives with only the lightest ones.

    This uses the threshold and not ``minCount``, because sites enforce only the roster.
    """
    *others, heaviest = sorted(roster.members, key=lambda member: member.weight)
    lightest = others[: roster.threshold - 1]
    total = heaviest.weight + sum(member.weight for member in lightest)
    return Share(heaviest.name, heaviest.weight / total)


def against_honest_coordinator(roster: Roster) -> str:
    """Say what a coordinator learns if it follows the protocol."""
    if _allows_dropouts(roster):
        return (
            f"It learns who took part, and one weighted sum per round of at least "
            f"{roster.threshold} updates. If two rounds start from one model, as after going back "
            "or a failed round, their sums reveal the update of a site that is in only one."
        )
    return (
        f"It learns one weighted sum per round, of all {roster.threshold} updates. If the series "
        "goes back and a site is added or removed, two sums reveal that site's update."
    )


def against_cheating_coordinator(roster: Roster) -> str:
    """Say what a coordinator can do if it does not follow the protocol, and what a site needs."""
    means = ["through state that the trainers keep between rounds"]
    if _allows_dropouts(roster):
        means.append("by repeating a round without that site")
    if roster.version == 1:
        means.append("by giving the sites different round numbers or config files")
    return (
        f"Masks alone do not stop it from isolating one site's update, {', or '.join(means)}. "
        "It can also craft a model whose sum exposes training data. A site needs a threshold of "
        f"all {len(roster.members)} members, no state between rounds at any site (such as an "
        "optimizer's or local tensors), and differential privacy for its records."
    )


def weaknesses(roster: Roster) -> list[str]:
    """Describe the terms that protect less than they seem to, each with its remedy."""
    found = []
    size = len(roster.members)
    if _allows_dropouts(roster):
        found.append(
            f"the threshold is {roster.threshold} of {size}, so a site can be missing from one of "
            "two rounds that start from the same model, by accident or on purpose. "
            f"The coordinator can then subtract the sums to get its update. A threshold of {size} "
            "prevents this only while the members stay the same, and it tolerates no dropout."
        )
    share = largest_share(roster)
    if share.fraction > 0.5:
        found.append(
            f"{share.member} can have {share.fraction:.1%} of the weight in a sum, more than all "
            "other sites together, so the sum mostly shows its update. Use more even weights."
        )
    if roster.version == 1:
        found.append(
            "the roster has no modelDigest, so a coordinator can give each site other round "
            "numbers, and any config files. The coordinator should add the digest that "
            "gradsharding roster --urls prints to spec.secureAggregation."
        )
    return found


def _allows_dropouts(roster: Roster) -> bool:
    return roster.threshold < len(roster.members)
