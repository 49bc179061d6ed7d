"""Images in prompts.

A prompt names each image by a marker in its text, which has a hash of the pixels. Its token ids spell the same hash in
negative numbers. Everything that compares, groups, splits or caches prompts therefore tells images apart without
knowing of them. The ids become features only just before the model.
"""
