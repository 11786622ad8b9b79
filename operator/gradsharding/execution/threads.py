"""Former place of ``gradsharding.threads``."""

from gradsharding.threads import in_thread as in_thread
