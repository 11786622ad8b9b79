"""Measure how often `report` names a site with bad labels, and how often a healthy one."""
