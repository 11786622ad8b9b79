"""Let Hugging Face's Trainer drive a site. Start at ``federating``, which attaches ``callback``."""
