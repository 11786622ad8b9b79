"""Under the operator, a series outlasts a full disk and takes the memory that avoids it."""

from support.operator_series import Training
from support.parts_in_files import IN_FILES, Disk


def test_more_memory_replaces_the_waiting_round_and_keeps_its_updates(world):
    disk = Disk()

    def platform(*_):
        return disk.platform(world.operators[-1].store.origin)

    world.operator(tuning=IN_FILES, wiring={"choose_platform": lambda *_: platform})
    training = Training(world)
    training.apply(rounds=1, onRoundFailure="Skip")
    training.send(1)
    waiting = training.until("DiskUnusable")
    assert waiting["status"] == "Unknown"
    assert "no space left" in waiting["message"]

    advised = disk.prepared[0].memory_mib_without_files
    training.patch(template={"function": {"memoryMiB": advised}})
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-1"]
    assert training.outputs() == ["digits/1/model.safetensors"]
    assert (disk.prepared[-1].memory_mib, disk.prepared[-1].disk_mib) == (advised, 0)
