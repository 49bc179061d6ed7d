"""Rehearses published jobs without a GPU: python -m tests.devices.rehearsals JOB.

A rehearsal calls a real entry point. The model's folder has its published configuration, the data have their real
number of rows and realistic lengths, and the planner sees the named GPU. Only when weights are loaded does a shrunken
model of the same family take over, which trains for two steps and gets a verdict.
"""
