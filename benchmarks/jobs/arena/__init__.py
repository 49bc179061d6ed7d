"""The arena, which compares the routes from a file of pairs or thumbs to a model."""
