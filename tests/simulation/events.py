"""What can happen to a series, apart from the scheduler's faults in single requests."""

from simulation.features import DEADLINE_SECONDS, POLICIES, members
from simulation.world import MAIN, RIVAL

from gradsharding.reason import Reason


def raise_rounds(world, random):
    world.edit(rounds=world.spec["rounds"] + random.randint(1, 2))


def lower_rounds(world, random):
    world.edit(rounds=max(1, world.spec["rounds"] - random.randint(1, 3)))


def pause(world, _random):
    world.edit(suspend=True)


def resume(world, _random):
    world.edit(suspend=None)


def change_policy(world, random):
    world.edit(**random.choice(POLICIES))


def change_settings(world, random):
    world.edit(trainerSettings={"epochs": random.choice([1, True, 2])})


def change_best(world, random):
    patient = {"metric": "loss", "patience": random.randint(1, 3)}
    world.edit(best=random.choice([None, {"metric": "loss"}, patient]))


def change_retention(world, random):
    world.edit(retention=random.choice([None, {"rounds": 2}, {"rounds": 3}]))


def change_template(world, random):
    template = dict(world.spec["template"])
    template["updates"] = template["updates"] | {"deadlineSeconds": random.choice([8, 16])}
    if template["aggregation"]:
        template["aggregation"] = template["aggregation"] | {"serverLearningRate": 0.5}
    world.edit(template=template)


def change_evaluation(world, _random):
    world.edit(evaluation=None if "evaluation" in world.spec else {"deadlineSeconds": 8})


def change_members(world, random):
    names = random.choice(["ab", "ac", "bc", "abc"])
    known = [member["name"] for member in world.spec["members"]]
    world.edit(members=members(names))
    for name in names:
        if name not in known:
            world.start_site(name)


def discard_round(world, random):
    newest = world.pointer.round
    number = random.choice([newest, random.randint(1, newest), random.randint(1, newest)])
    world.discard(number, rounds=world.spec["rounds"] + random.choice([0, 2]))


def delete_old_rounds(world, _random):
    """Act like a lifecycle rule, which spares only the newest rounds."""
    counted = [number for number in world.ledger.counted if number <= world.spec["rounds"]]
    for number in range(1, min(counted[-2:], default=1)):
        world.delete_folder(number)


def start_second_runner(world, _random):
    world.start_runner(RIVAL)


def freeze_second_runner(world, random):
    world.runners[RIVAL].process.frozen_until = world.scheduler.now + random.choice([5, 20])


def restart_runner(world, _random):
    world.start_runner(MAIN)


def retry_failed_round(world, _random):
    world.retry_failed_round()


def lose_platform(world, random):
    world.platform_returns = world.scheduler.now + random.choice([5, 40])


def slow_down_site(world, random):
    site = random.choice(list(world.sites.values()))
    site.training_seconds = DEADLINE_SECONDS * random.choice([0.9, 1.3, 2.5])


def restart_site(world, random):
    random.choice(list(world.sites.values())).start()


def expire_access(world, _random):
    world.expire_access()


def invite_again(world, _random):
    world.start_sites()


def possible_events(world):
    """Return the weight of each event that can happen now."""
    weights = {
        raise_rounds: 1,
        lower_rounds: 1,
        change_policy: 1,
        change_settings: 1,
        change_best: 1,
        change_retention: 1,
        change_template: 1,
        restart_runner: 1,
        lose_platform: 1,
        slow_down_site: 3,
        restart_site: 1,
    }
    weights |= {resume: 12} if world.series.suspend else {pause: 2}
    weights |= {freeze_second_runner: 3} if RIVAL in world.runners else {start_second_runner: 3}
    if world.pointer is not None:
        weights[discard_round] = 2 + 2 * len(world.ledger.counted)
    if len(world.ledger.counted) > 2:
        weights[delete_old_rounds] = 4
    if world.status is not None and world.status.reason is Reason.ROUND_FAILED:
        weights[retry_failed_round] = 10
    if "members" in world.spec:
        weights |= {change_members: 2, change_evaluation: 1}
        weights |= {invite_again: 8} if world.has_expired else {expire_access: 1}
    return weights
