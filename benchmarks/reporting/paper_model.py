"""Compare the cost model with the paper's AWS measurements. Nothing is measured.

python -m benchmarks paper_model
"""

from analysis.paper_model import summarize
from baselines.models import agreement
from harness.arguments import parser_for
from reporting.pages import render, write_pages


def main() -> int:
    """Print the tables, refit the parameters or render the pages."""
    parser = parser_for(__doc__)
    parser.add_argument("--fit", action="store_true", help="refit the parameters and print them")
    parser.add_argument("--write", action="store_true", help="render docs/benchmarks/")
    options = parser.parse_args()
    if options.fit:
        fitted = agreement.fit()
        print(fitted)
        print(f"largest difference from the parameters in use: {agreement.drift(fitted):.1%}")
    elif options.write:
        write_pages()
    else:
        print(render("_paper_model.md", paper_model=summarize()), end="")
    return 0
