"""Small helpers for files, processes, devices, messages and text, which know nothing about training."""
