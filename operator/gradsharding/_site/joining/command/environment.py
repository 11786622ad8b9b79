"""Build the environment of a trainer or an evaluation command."""

from math import floor
from pathlib import Path

from gradsharding._site.federation.assignment import Assignment
from gradsharding._site.joining.command.run_files import RunFiles


def trainer_environment(assignment: Assignment, files: RunFiles) -> dict[str, str]:
    """Return the variables that describe a round. Only ``assignment`` comes from the coordinator."""
    deadline = assignment.deadline
    return {
        "GRADSHARDING_MODEL": _absolute(assignment.model),
        "GRADSHARDING_MODEL_DIR": _absolute(assignment.config_folder),
        "GRADSHARDING_UPDATE": _absolute(files.update),
        "GRADSHARDING_METRICS": _absolute(files.metrics),
        "GRADSHARDING_SETTINGS": _absolute(files.settings),
        "GRADSHARDING_ROUND": str(assignment.round),
        "GRADSHARDING_ROUNDS": str(assignment.rounds),
        "GRADSHARDING_CONTENT": assignment.content,
        "GRADSHARDING_DEADLINE": "" if deadline is None else str(floor(deadline)),
        "GRADSHARDING_RESET_STATE": "1" if assignment.reset_state else "",
    }


def _absolute(path: Path | None) -> str:
    # Trainers such as Hydra's change their working directory.
    return "" if path is None else str(path.absolute())
