"""Lays out token rows, and divides them into steps and micro-batches."""
