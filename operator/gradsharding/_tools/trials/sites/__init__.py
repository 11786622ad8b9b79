"""Run the sites of a trial: on its workers or, for scripts and secure sites, as processes."""
