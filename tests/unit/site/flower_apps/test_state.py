"""Every call changes a site's state once, however often it is repeated."""

from gradsharding._site.flower_apps.state import CallState


def call(folder, name, run_id="first"):
    """Append the name of a call to the state, such as T2 for the training of round 2."""
    state = CallState(folder, run_id, int(name[1:]), trains=name[0] == "T")
    after = state.load() + name.encode()
    state.save(after)
    return after.decode()


def test_repeated_calls_apply_once(tmp_path):
    for name in ("T1", "T1", "E2", "T2", "E2", "T2", "E2", "E10", "T10", "E10"):
        call(tmp_path, name)
    assert call(tmp_path, "T11") == "T1E2T2E10T10T11"


def test_old_states_are_deleted(tmp_path):
    for number in range(1, 9):
        call(tmp_path, f"E{number}")
        call(tmp_path, f"T{number}")
    assert sum(path.is_file() for path in tmp_path.rglob("*")) == 3


def test_other_or_repeated_series_starts_empty(tmp_path):
    call(tmp_path, "T3")
    assert call(tmp_path, "T4", "second") == "T4"
    call(tmp_path, "T1")
    assert call(tmp_path, "T5") == "T1T5"
