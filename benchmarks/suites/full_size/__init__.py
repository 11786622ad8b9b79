"""A round on Knative whose model is larger than the largest Lambda function."""
