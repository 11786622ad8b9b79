"""Rounds on Knative whose models are larger than the largest Lambda function."""
