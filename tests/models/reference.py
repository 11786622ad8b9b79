"""The aggregation methods in PyTorch, on state dicts. No code is shared with the product."""

import copy

import torch


def mean(states, weights):
    """Return the weighted mean of the floating-point tensors."""
    return {
        name: sum(
            weight * state[name].double() for state, weight in zip(states, weights, strict=True)
        )
        / sum(weights)
        for name, tensor in states[0].items()
        if tensor.is_floating_point()
    }


def with_state(initial, state):
    """Return a copy of a model in evaluation mode, with these tensors replaced."""
    model = copy.deepcopy(initial).eval()
    assert not model.load_state_dict(state, strict=False).unexpected_keys
    return model


def averaged(initial, clients, weights):
    """Return the FedAvg of trained models."""
    return with_state(initial, mean([client.state_dict() for client in clients], weights))


def flatten(state, names):
    return torch.cat([state[name].double().flatten() for name in names])


def unflatten(vector, like, names):
    pieces = vector.split([like[name].numel() for name in names])
    return {name: piece.view_as(like[name]) for name, piece in zip(names, pieces, strict=True)}


def clipped(changes, max_norm):
    """Scale each row down to at most this norm."""
    return changes * (max_norm / changes.norm(dim=1, keepdim=True)).clamp(max=1)


def combine(rows, weights, settings):
    """Combine one row per client. Server optimizers start from the weighted mean."""
    method, byzantine = settings["method"], settings.get("byzantine", 0)
    if method == "FedMedian":
        return rows.median(dim=0).values
    if method == "FedTrimmedAvg":
        trim = int(settings["beta"] * len(rows))
        return rows.sort(dim=0).values[trim:-trim].mean(dim=0)
    if method in ("Krum", "MultiKrum", "Bulyan"):
        distances = torch.cdist(rows, rows).square().sort(dim=1).values
        ranking = distances[:, 1 : len(rows) - byzantine - 1].sum(dim=1).argsort()
        if method == "Bulyan":
            rows = rows[ranking[: -2 * byzantine]].sort(dim=0).values
            nearest = (rows - rows[len(rows) // 2]).abs().argsort(dim=0, stable=True)
            return rows.gather(0, nearest[: -2 * byzantine]).mean(dim=0)
        chosen = ranking[: settings.get("keep", 1)]
        rows, weights = rows[chosen], weights[chosen]
    return weights @ rows / weights.sum()


def server_step(change, settings):
    """Return a server optimizer's first step, with the documented defaults."""
    method, rate = settings["method"], settings.get("serverLearningRate", 0.1)
    if method == "FedAvgM":
        step = torch.zeros_like(change)
        step.grad = -change
        momentum, nesterov = settings["serverMomentum"], settings.get("nesterov", False)
        torch.optim.SGD([step], lr=rate, momentum=momentum, nesterov=nesterov).step()
        return step
    # From a zero state, FedAdam and FedYogi take the same step.
    first, second = {"FedAdagrad": (1, 1), "FedAdam": (0.1, 0.01), "FedYogi": (0.1, 0.01)}[method]
    return rate * first * change / ((second * change.square()).sqrt() + 0.001)
