"""Read and assign the weights of Keras 3 models, on any backend. Nothing here imports Keras."""
