"""How often `report` names the site that got bad labels, and how often it marks a healthy one."""
