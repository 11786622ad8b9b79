"""How a site reaches its series: with credentials, a URL file or an invitation. Start at ``base.py``."""
