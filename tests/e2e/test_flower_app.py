"""The example Flower app, with the operator, Knative reducers and invited sites.

It needs the environments that ``make flower`` installs, so it runs only with E2E_LONG=1.
"""

import pytest
from support.e2e.waiting import wait_for
from support.flower_example import MEMBERS, PATIENCE, Study, assert_learned, needs_frameworks

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.on_demand,
    needs_frameworks,
    pytest.mark.timeout(2 * PATIENCE),
]


def test_operator_runs_the_series_that_init_wrote(coordinator, federation, tmp_path):
    with Study(tmp_path, federation.endpoint, federation.store.keys) as study:
        study.init_and_invite(federation.name, "--name", coordinator.name)
        coordinator.namespace.kubectl("apply", "-f", str(tmp_path / "series.yaml"))
        coordinator.start()
        sites = [study.start_site(member) for member in MEMBERS]
        study.finish(*sites)
        coordinator.wait_until_finished()

        def has_final_scores():
            return any(row["round"] == 3 for row in study.report()["evaluations"])

        wait_for("the scores of the final model", has_final_scores, PATIENCE, every=2)
        assert_learned(study.report(), MEMBERS)
