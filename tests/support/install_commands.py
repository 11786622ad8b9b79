"""The install commands of the manual, grouped into the environments that tests/install builds."""

import re

from support.doc_pages import ROOT


def commands_of(page):
    """Return the arguments of each ``pip install`` on a page, in their order."""
    text = (ROOT / page).read_text().replace("\\\n", "")
    found = re.findall(r"\bpip install ([^`#&\n]+)", text)
    return tuple(arguments.strip() for arguments in found)


_ADAPTERS = commands_of("docs/reference/adapters.md")
_QUICKSTART = commands_of("docs/quickstart.md")
_TRAINER = commands_of("docs/guides/trainer.md")

RECIPES = {
    "average": commands_of("docs/guides/average.md"),
    "flower client": _ADAPTERS[:1],
    "flower server": _ADAPTERS[1:2],
    "flower_digits": commands_of("examples/flower_digits/README.md"),
    "join": commands_of("docs/guides/join.md"),
    "keras_digits": commands_of("examples/keras_digits/README.md"),
    "lambda": commands_of("docs/guides/lambda.md"),
    "lightning_digits": commands_of("examples/lightning_digits/README.md"),
    "lora_finetuning": commands_of("examples/lora_finetuning/README.md"),
    "nvflare example": _ADAPTERS[2:3],
    "nvflare script": commands_of("docs/guides/nvflare.md"),
    "nvflare server": _ADAPTERS[-1:],
    "opacus": _QUICKSTART + commands_of("docs/guides/differential-privacy.md"),
    "privacy": commands_of("docs/concepts/privacy.md"),
    "quickstart": _QUICKSTART,
    "readme": commands_of("README.md"),
    "site": commands_of("docs/guides/site.md"),
    "site image": commands_of("docs/guides/site-chart.md"),
    # Later commands are for one section each. Their dependencies would hide missing ones.
    "trainer": _TRAINER[:2],
    "trl": _TRAINER[:3],
    "sentence encoder": _TRAINER[:1] + _TRAINER[3:4],
    "lightning": _TRAINER[:1] + _TRAINER[4:],
}
