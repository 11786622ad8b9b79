"""The accuracy of a pretrained convolutional network under each compression."""
