"""What the commands and ``gradsharding.sdk`` do. The operator needs none of it."""
