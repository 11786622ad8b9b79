"""Tell a secure site that masks protect it less if it keeps state between rounds."""


def carried_state_warning(carried: str) -> str:
    """Return the warning for a site that carries something, such as "an optimizer"."""
    return (
        f"this secure site carries {carried} between rounds, so masks protect its updates only "
        "against a coordinator that follows the protocol. Against one that does not, use a "
        "threshold equal to the number of sites, no state between rounds at any site, and "
        "differential privacy"
    )
