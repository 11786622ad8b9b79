"""The commands that ``join`` and ``simulate`` are given to run."""

import pytest

from gradsharding.cli.options import command_arguments


@pytest.mark.parametrize(
    "command", ["sbatch --wait job.sh", "/usr/bin/sbatch job.sh", "env A=b/c sbatch -W job.sh"]
)
def test_sbatch_gets_a_warning_that_names_srun(command, capsys):
    command_arguments(command, "--exec", "training")
    printed = capsys.readouterr().err
    assert printed.count("warning") == 1
    assert "--exec" in printed
    assert "srun" in printed


@pytest.mark.parametrize("command", ["srun job.sbatch", "python train.py --out sbatch", "env"])
def test_other_commands_get_no_warning(command, capsys):
    command_arguments(command, "--exec", "training")
    assert capsys.readouterr().err == ""
