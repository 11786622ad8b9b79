"""Under ``run``, a series outlasts a full disk and takes the memory that avoids it."""

import pytest
from support.live_run import LiveRun
from support.parts_in_files import IN_FILES, Disk
from support.series_kit import fill, outputs, series


@pytest.mark.parametrize("remedy", ["space", "memory"])
def test_waiting_round_continues_with_its_updates(bucket, tmp_path, remedy):
    disk = Disk()
    fill(bucket, rounds=(1,))
    document = series(rounds=1, onRoundFailure="Skip")
    with LiveRun(bucket, tmp_path, platform=disk.platform, tuning=IN_FILES) as live:
        live.start(document).until_said("no space left")
        (checked,) = disk.checked
        assert checked.disk_mib == disk.prepared[0].disk_mib > 0
        if remedy == "space":
            disk.is_full = False
        else:
            advised = disk.prepared[0].memory_mib_without_files
            document["spec"]["template"]["function"]["memoryMiB"] = advised
            live.save(document)
        result = live.result()
    assert result.succeeded
    assert len(result.rounds) == 1
    assert outputs(bucket) == ["digits/1/model.safetensors"]
    assert bool(disk.prepared[-1].disk_mib) == (remedy == "space")
