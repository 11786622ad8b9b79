"""The install commands of the manual, grouped into the environments that tests/install builds."""

import re

from support.doc_pages import ROOT


def commands_of(page):
    """Return the arguments of each ``pip install`` on a page, in their order."""
    text = (ROOT / page).read_text().replace("\\\n", "")
    found = re.findall(r"\bpip install ([^`#&\n]+)", text)
    return tuple(arguments.strip() for arguments in found)


_FLOWER = commands_of("docs/guides/flower.md")
_NVFLARE = commands_of("docs/guides/nvflare.md")
_QUICKSTART = commands_of("docs/quickstart.md")
_TRAINER = commands_of("docs/guides/trainer.md")

RECIPES = {
    "average": commands_of("docs/guides/average.md"),
    "flower client": _FLOWER[:1],
    "flower server": _FLOWER[1:],
    "join": commands_of("docs/guides/join.md"),
    "lambda": commands_of("docs/guides/lambda.md"),
    "lightning_digits": commands_of("examples/lightning_digits/README.md"),
    "lora_finetuning": commands_of("examples/lora_finetuning/README.md"),
    "nvflare example": _NVFLARE[:1],
    "nvflare server": _NVFLARE[-1:],
    "opacus": _QUICKSTART + commands_of("docs/guides/differential-privacy.md"),
    "privacy": commands_of("docs/concepts/privacy.md"),
    "quickstart": _QUICKSTART,
    "readme": commands_of("README.md"),
    "site": commands_of("docs/guides/site.md"),
    "site image": commands_of("docs/guides/site-chart.md"),
    # The last command is only for the section on LoRA. TRL's dependencies would hide missing ones.
    "trainer": _TRAINER[:-1],
    "trl": _TRAINER,
}
