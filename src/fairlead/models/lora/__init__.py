"""Adds, switches and merges LoRA adapters through peft."""
