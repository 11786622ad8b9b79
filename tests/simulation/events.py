"""What can happen to a series, apart from the scheduler's faults in single requests."""

from string import ascii_lowercase

from simulation.features import (
    DEADLINE_SECONDS,
    MAX_EXAMPLES,
    POLICIES,
    evaluator_names,
    member_names,
    members,
    random_best,
    scorer_names,
    trainer_names,
    with_kept_updates,
)
from simulation.ledger import SUMMARY
from simulation.world import MAIN, RIVAL

from gradsharding.errors.reason import Reason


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


def change_policy_and_restart(world, random):
    change_policy(world, random)
    world.start_runner()


def change_waiting(world, _random):
    world.edit(onSilentMembers="Fail" if world.series.awaits_silent else None)


def change_settings(world, random):
    world.edit(trainerSettings={"epochs": random.choice([1, True, 2])})


def change_best(world, random):
    world.edit(best=random.choice([None, random_best(random), random_best(random)]))


def change_retention(world, random):
    retention = random.choice([None, {"rounds": 2}, {"rounds": 3}])
    world.edit(retention=with_kept_updates(retention, random))


def change_template(world, random):
    template = dict(world.spec["template"])
    template["updates"] = template["updates"] | {"deadlineSeconds": random.choice([8, 16])}
    if template["aggregation"]:
        template["aggregation"] = template["aggregation"] | {"serverLearningRate": 0.5}
    world.edit(template=template)


def change_evaluation(world, random):
    choices = [{"deadlineSeconds": 8}, {"deadlineSeconds": 20}, {}]
    if "evaluation" in world.spec and not evaluator_names(world.spec):
        choices += [None] * 3
    world.edit(evaluation=random.choice(choices))


def change_sampling(world, random):
    sampling = {"count": random.choice([2, 3]), "seed": random.randint(0, 9)}
    world.edit(sampling=random.choice([None, sampling, sampling]))


def change_members(world, random):
    current = trainer_names(world.spec)
    names = random.choice([names for names in ("ab", "ac", "bc", "abc") if list(names) != current])
    evaluators = [name for name in evaluator_names(world.spec) if name not in names]
    _set_members(world, names, evaluators)


def change_roles(world, random):
    _set_members(world, *random.choice([("ab", "e"), ("ae", "b"), ("ab", "ef"), ("abe", "")]))


def add_evaluator(world, _random):
    evaluators = [*evaluator_names(world.spec), _unused_name(world)]
    _set_members(world, trainer_names(world.spec), evaluators)


def remove_evaluator(world, random):
    evaluators = evaluator_names(world.spec)
    evaluators.remove(random.choice(evaluators))
    _set_members(world, trainer_names(world.spec), evaluators)


def rename_evaluator(world, _random):
    evaluators = [*evaluator_names(world.spec)[1:], _unused_name(world)]
    _set_members(world, trainer_names(world.spec), evaluators)


def change_test_set(world, random):
    site = _random_scorer(world, random)
    site.test_examples = random.choice([3, 3, 60, 60, None, MAX_EXAMPLES + 1])
    site.test_offset += random.choice([0, 20])


def shorten_evaluation(world, random):
    last = world.spec["rounds"]
    number = random.choice([last, random.randint(1, last)])
    for name in scorer_names(world.spec):
        world.sites[name].short_evaluations.add(number)


def slow_down_evaluator(world, random):
    """Let it take several rounds for a model, or longer than the evaluations stay open."""
    _random_scorer(world, random).training_seconds = random.choice([3, 6, 10, 25])


def _random_scorer(world, random):
    return world.sites[random.choice(scorer_names(world.spec))]


def _unused_name(world):
    return next(name for name in ascii_lowercase[4:] if name not in world.sites)


def _set_members(world, trainers, evaluators):
    """Change the members, and the fields that the spec's rules tie to them."""
    known = member_names(world.spec)
    changes = {"members": members(trainers, evaluators)}
    if evaluators and "evaluation" not in world.spec:
        changes["evaluation"] = {}
    if not evaluators and "sampling" in world.spec:
        changes["best"] = None
    world.edit(**changes)
    _invite_newcomers(world, known)


def _invite_newcomers(world, known):
    for name in member_names(world.spec):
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


def lose_site(world, random):
    random.choice(list(world.sites.values())).stop()


def lose_sampled_sites(world, random):
    sample = world.pointer.sample or trainer_names(world.spec)
    for name in random.sample(sample, random.randint(1, min(2, len(sample)))):
        world.sites[name].stop()


def empty_site(world, random):
    """Leave a site without examples for the next two rounds."""
    site = world.sites[random.choice(trainer_names(world.spec))]
    site.empty_rounds |= {world.pointer.round + 1, world.pointer.round + 2}


def restart_site(world, random):
    random.choice(list(world.sites.values())).start()


def expire_access(world, _random):
    world.expire_access()


def expire_one_member(world, random):
    """Let all access expire, and forget one of the open round's sites when inviting them again."""
    forgotten = random.choice(world.pointer.sample or trainer_names(world.spec))
    world.expire_access()
    for name in member_names(world.spec):
        if name != forgotten:
            world.start_site(name)


def invite_again(world, _random):
    world.start_sites()


def restore_backup(world, random):
    known = member_names(world.spec)
    world.restore(random.choice(world.ledger.specs[-2:]))
    _invite_newcomers(world, known)


def move_to_other_runner(world, _random):
    world.restore(mode="operator" if world.mode == "run" else "run")


def add_access_key(world, _random):
    world.keys.add()


def replace_secret_key(world, random):
    if world.mode == "operator":
        world.keys.replace_secret(random.choice([0, 5, 20]))
        return
    # ``run`` exits on rejected keys, and the user starts it with the new ones.
    world.keys.replace_secret(0)
    world.restore()


def change_credentials_secret(world, _random):
    template = world.spec["template"]
    store = template["store"] | {"credentialsSecretName": f"keys-{len(world.ledger.specs)}"}
    world.edit(template=template | {"store": store})
    world.keys.add()
    for name in list(world.runners):  # the operator opens a new session
        world.start_runner(name)


def spoil_summary(world, random):
    """Lose, truncate, corrupt or outdate the summary, and make a runner read it."""
    summaries = world.ledger.summaries
    newest = summaries[-1]
    corrupted = newest.replace(b"9", b"1")
    body = random.choice([None, newest[:-9], corrupted, summaries[0], random.choice(summaries)])
    if body is None:
        world.bucket.delete([SUMMARY])
    else:
        world.bucket.put(SUMMARY, body)
    world.start_runner(MAIN)


def possible_events(world):
    """Return the weight of each event that can happen now."""
    weights = {
        raise_rounds: 1,
        lower_rounds: 1,
        change_policy: 1,
        change_policy_and_restart: 1,
        change_settings: 1,
        change_best: 1,
        change_retention: 1,
        change_template: 1,
        restart_runner: 1,
        lose_platform: 1,
        slow_down_site: 3,
        lose_site: 1,
        restart_site: 1,
        restore_backup: 2,
        move_to_other_runner: 1,
        replace_secret_key: 2,
    }
    if world.mode == "operator":
        weights[change_credentials_secret] = 1
    if world.ledger.specs[0]["onSilentMembers"] == "Wait":
        weights[change_waiting] = 2
    if world.ledger.summaries:
        weights[spoil_summary] = 3
    weights |= {resume: 12} if world.series.suspend else {pause: 2}
    weights |= {freeze_second_runner: 3} if RIVAL in world.runners else {start_second_runner: 3}
    if world.pointer is not None:
        weights[discard_round] = 2 + 2 * len(world.ledger.counted)
        weights[empty_site] = 1
    if world.pointer is not None and "sampling" in world.spec:
        weights |= {lose_sampled_sites: 1, expire_one_member: 1}
    if len(world.ledger.counted) > 2:
        weights[delete_old_rounds] = 4
    if world.status is not None and world.status.reason is Reason.ROUND_FAILED:
        weights[retry_failed_round] = 10
    if "members" in world.spec:
        weights |= {change_members: 4, change_evaluation: 1, add_access_key: 1}
        weights |= {invite_again: 8} if world.has_expired else {expire_access: 1}
    return weights | _evaluation_events(world) if "members" in world.spec else weights


def _evaluation_events(world):
    spec = world.spec
    weights = {add_evaluator: 1}
    if "evaluation" in spec:
        weights |= {change_roles: 1, change_test_set: 1, shorten_evaluation: 1}
    if evaluator_names(spec):
        weights |= {remove_evaluator: 1, rename_evaluator: 1, slow_down_evaluator: 1}
    # A sampled series may have ``best`` only together with an evaluator.
    is_rankable = bool(evaluator_names(spec))
    if "sampling" in world.ledger.specs[0] and (is_rankable or "best" not in spec):
        weights[change_sampling] = 1
    if "sampling" in spec and not is_rankable:
        weights[change_best] = 0
    return weights
