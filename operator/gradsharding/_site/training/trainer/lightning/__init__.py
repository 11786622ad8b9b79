"""Join a series with Lightning's Trainer. Its package comes from the trainer, under either name."""
