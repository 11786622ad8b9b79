"""Under the operator, a series names the update whose header the store does not serve."""

from support.operator_series import Training

from gradsharding._shared.store.wire.error_mapping import unreachable_error

DAMAGED = "digits/1/updates/2.safetensors"


def test_status_names_the_update_and_deleting_it_frees_the_round(world):
    bucket = world.bucket

    def fail(operation, key):
        if operation in ("read", "read_first") and key == DAMAGED:
            raise unreachable_error(
                bucket.origin, bucket.name, f"read {key!r}", "InternalError", key=key
            )

    world.operator()
    world.operators[-1].store.before = fail
    training = Training(world)
    training.send(1)
    updates = {"bucket": "federation", "prefix": "digits/{round}/updates/", "maxCount": 1}
    training.apply(rounds=1, template={"updates": updates | {"minCount": 1}})
    message = training.until("StoreUnreachable")["message"]
    assert repr(DAMAGED) in message
    assert "delete it" in message

    bucket.delete([DAMAGED])
    training.until("Finished")
