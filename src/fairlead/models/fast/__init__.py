"""The fast paths of a model, and the checks that compare each of them with plain transformers."""
