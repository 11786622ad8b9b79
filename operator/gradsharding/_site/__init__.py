"""Everything that runs at a site. It needs nothing of the coordinator."""
