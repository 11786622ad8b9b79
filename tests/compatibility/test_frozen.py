"""The files of a release never change: not by hand, by ``make generate`` or by ``freeze``."""

import hashlib

import pytest
from compatibility import freeze
from compatibility.frozen import HERE, RELEASES, digest_of

# Add a line for each new release. Never change one.
DIGESTS = {
    "14a216d6": "e166174b188aa753f6d964bf2ad8025a518b2d00a0afa01d5177f6a8006a79e3",
    "1c6ed214": "1253bb0e7223ed3dc686ed537bf5fb3302122df718d524816e2140d015f6ed6b",
    "1f84cefa": "a70337d3f56351f52a9a9ba47c3ec02396f5aae7760528061d2f0a5ab0360518",
    "31a0c8e9": "d79997302be49d3bb9f13cf2af3c8fea4f240b7e7ee458b2ae6a699a47e46021",
    "32e41800": "71f0a7b0634c0cd4c4caf60640d57e06c3e995f63589b38291fd8a6da7104be4",
    "46e23b21": "04d79a71ec0bd844f0bb3cf347da6ab36ba8e21a6bbd6562bd119ffeb9f25421",
    "68a5aed1": "1be9610cc8b038b63bb71c6cb64e71a697c63f9f762ffca54cbf0cd28bd3b078",
    "75c5137d": "98f4b0cf6834b8100e0001f9bd5b50c36ace25504605a8045e95bbf6b14f2d3e",
    "7756355": "c193a0ca8909d7d14c0e77d34f74c69d4d226b1f508a105f7b55152477bc4d22",
    "a93e1ec": "a267099c2774a68d3559e0cd0b505233a899c7c7129ab13db440bbebf94f93d6",
    "bfc6f79a": "5314c86c2e27770500c0eb1b7e28939ad3e01fc6eb913c6b8ed7a58dae6559d4",
    "c209f8a": "d330ad5d155b0e2038db632ee60d71ce2e39955714630ce717d09c8fcca5f688",
    "db02e346": "631dbfffc9c41acc06d75d31d2f1d18607ec2589d91e52581b27e88a48e34c45",
}
NAME_DIGESTS = {
    "7756355": "72bee72861edb5d8ceeed5020615722f47acd207dbfeda7c64d19efd17d7d0b6",
    "a93e1ec": "55ace56c3971b9f51c5a091cb58fd5c488bbc7bdf01b744218aad0fd98536ca5",
    "c209f8a": "c50485d52c59eceb69120f1b1fb6fe25a6fba8487c24bd3f14a4f12fac2f7fb1",
}


def test_frozen_names_match_pinned_digests():
    files = (HERE / "names").iterdir()
    found = {file.stem: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}
    assert found == NAME_DIGESTS


def test_frozen_files_match_pinned_digests():
    assert sorted(folder.name for folder in HERE.glob("releases/*/")) == sorted(RELEASES)
    assert {release: digest_of(release) for release in RELEASES} == DIGESTS


@pytest.mark.parametrize("release", DIGESTS)
def test_freeze_rejects_frozen_release(release):
    with pytest.raises(SystemExit, match=release):
        freeze.main(release)
    assert digest_of(release) == DIGESTS[release]
