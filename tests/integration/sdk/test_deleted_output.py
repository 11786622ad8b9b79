"""SeaweedFS is believed at once when it reports that an output is gone."""

from datetime import timedelta

from support.round_kit import OUTPUT, assert_mean

from gradsharding import sdk


def test_round_runs_again_without_doubting_the_deletion(bucket, round_resource, updates, caplog):
    sdk.run_round(round_resource)
    # Not through ``delete``, which would tell this process that the objects are gone.
    for info in bucket.list(OUTPUT):
        url = bucket.presign("DELETE", info.key, timedelta(minutes=1), {})
        assert bucket.send_signed("DELETE", url, None, {}).status == 204

    assert sdk.run_round(round_resource).succeeded
    assert_mean(bucket, updates)
    assert "is missing" not in caplog.text
