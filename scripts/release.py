"""Validate a release tag and prepare the files that a release publishes.

contributing/releasing.md has the steps of a release.

Needs only the standard library, so that the jobs with publishing permissions install nothing.
"""

import argparse
import re
import shutil
import sys
import zipfile
from pathlib import Path

PACKAGE = "reducer_image/gradsharding_reducer/__init__.py"
CHART = "helm/gradsharding"
SITE_CHART = "helm/gradsharding-site"
VERSIONS = (
    (PACKAGE, "__version__", r'^__version__ = "(.*)"$'),
    (f"{CHART}/Chart.yaml", "version", r'^version: "?([^"\s]+)'),
    (f"{CHART}/Chart.yaml", "appVersion", r'^appVersion: "?([^"\s]+)'),
    (f"{SITE_CHART}/Chart.yaml", "version", r'^version: "?([^"\s]+)'),
    ("CHANGELOG.md", "the first section", r"^## (\S+)"),
)
"""The file, name and pattern of each version that a tag must match."""

IMAGES = {
    "gradsharding-operator": r'(^image:\n(?:  .*\n)*?  repository: )""',
    "gradsharding-reducer": r'(^functions:\n(?:  .*\n)*?  image:\n(?:    .*\n)*?    repository: )""',
}
"""The pattern of each image's empty repository in values.yaml. Editing the text keeps its comments."""

ELF_MACHINES = {"x86_64": 62, "aarch64": 183}
"""The ``e_machine`` field in the ELF header of each kernel library."""


class ReleaseError(Exception):
    """The checkout or an argument is not valid for a release."""


def check_tag(root: Path, tag: str) -> None:
    """Raise ReleaseError unless the tag matches the package, the charts and the changelog."""
    # Python and Helm spell pre-releases differently, so only final versions are supported.
    if not re.fullmatch(r"v(0|[1-9][0-9]*)(\.(0|[1-9][0-9]*)){2}", tag):
        raise ReleaseError(f"invalid tag {tag!r}: expected vMAJOR.MINOR.PATCH")
    problems = []
    for file, name, pattern in VERSIONS:
        found = re.search(pattern, (root / file).read_text(encoding="utf-8"), re.MULTILINE)
        if found is None or found[1] != tag[1:]:
            problems.append(f"\n  {file}: {name} is {found[1] if found else 'missing'}")
    if problems:
        raise ReleaseError(f"tag {tag} needs {tag[1:]} in these files:{''.join(problems)}")


def check_wheel(wheel: Path) -> None:
    """Raise ReleaseError unless the wheel contains the kernels of both architectures."""
    with zipfile.ZipFile(wheel) as archive:
        for architecture, machine in ELF_MACHINES.items():
            name = f"gradsharding_reducer/kernels/libkernels-{architecture}.so"
            body = archive.read(name) if name in archive.namelist() else b""
            if body[:4] != b"\x7fELF" or int.from_bytes(body[18:20], "little") != machine:
                raise ReleaseError(
                    f"{wheel} has no kernels for {architecture}: run `make kernels` to see why"
                )


def copy_chart(root: Path, registry: str, destination: Path) -> None:
    """Copy the chart, with its image repositories set to those in ``registry``.

    The tags stay empty, so they follow the chart's appVersion.

    Raises:
        ReleaseError: The registry is invalid, or values.yaml has no empty repository for an image.
        FileExistsError: The destination exists.
    """
    if not re.fullmatch(r"[a-z0-9]([a-z0-9._/:-]*[a-z0-9])?", registry):
        raise ReleaseError(f"invalid registry {registry!r}: expected a lowercase HOST/PATH")
    values = (root / CHART / "values.yaml").read_text(encoding="utf-8")
    for image, pattern in IMAGES.items():
        values, count = re.subn(pattern, rf'\1"{registry}/{image}"', values, flags=re.MULTILINE)
        if count != 1:
            raise ReleaseError(f'{CHART}/values.yaml must have `repository: ""` for {image}')
    shutil.copytree(root / CHART, destination)
    (destination / "values.yaml").write_text(values, encoding="utf-8")


def make_links_absolute(page: Path, pages_url: str, files_url: str) -> None:
    """Prefix the relative links of a Markdown file, which a package index cannot resolve.

    An image needs the address of the file itself, not that of the web page that shows it.
    """
    relative = r"\]\((?![a-z]+:|#)"
    text = page.read_text(encoding="utf-8")
    text = re.sub(rf"!\[[^\]]*{relative}", lambda link: f"{link[0]}{files_url.rstrip('/')}/", text)
    text = re.sub(relative, lambda link: f"{link[0]}{pages_url.rstrip('/')}/", text)
    page.write_text(text, encoding="utf-8")


def main() -> int:
    """Run a subcommand and return the exit status."""
    parser = argparse.ArgumentParser(description="Prepare a release. Run in the repository root.")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("check", help="validate a tag against the versions").add_argument("tag")
    wheel = commands.add_parser("wheel", help="check that a wheel contains the kernels")
    wheel.add_argument("path", type=Path)
    chart = commands.add_parser("chart", help="copy the chart with default image repositories")
    chart.add_argument("registry")
    chart.add_argument("destination", type=Path)
    readme = commands.add_parser("readme", help="make the links in README.md absolute")
    readme.add_argument("pages_url")
    readme.add_argument("files_url")
    arguments, root = parser.parse_args(), Path()
    try:
        if arguments.command == "check":
            check_tag(root, arguments.tag)
        elif arguments.command == "wheel":
            check_wheel(arguments.path)
        elif arguments.command == "chart":
            copy_chart(root, arguments.registry, arguments.destination)
        else:
            make_links_absolute(root / "README.md", arguments.pages_url, arguments.files_url)
    except (ReleaseError, OSError, zipfile.BadZipFile) as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
