"""The releases from which the upgrade test starts."""

from dataclasses import dataclass


@dataclass(frozen=True)
class EarlierRelease:
    """A release, and what the test can ask of it.

    Attributes:
        commit: Its commit.
        version: The version that its operator and reducer report.
        has_invitations: Whether its sites can be invited members.
        has_outdated_reducer: Whether its reducer rejects a round with normalization statistics.
    """

    commit: str
    version: str
    has_invitations: bool
    has_outdated_reducer: bool

    @property
    def must_stop_first(self):
        """Whether the chart must stop its operator before it starts the new one."""
        return self.version in ("0.1.0", "0.2.0")


RELEASES = {
    release.commit: release
    for release in (
        EarlierRelease("a93e1ec", "0.1.0", has_invitations=False, has_outdated_reducer=True),
        EarlierRelease("db02e346", "0.2.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("68a5aed1", "0.2.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("1c6ed214", "0.3.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("46e23b21", "0.4.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("bfc6f79a", "0.5.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("32e41800", "0.6.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("14a216d6", "0.7.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("75c5137d", "0.8.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("31a0c8e9", "0.9.0", has_invitations=True, has_outdated_reducer=False),
        EarlierRelease("1f84cefa", "0.10.0", has_invitations=True, has_outdated_reducer=False),
    )
}
