"""Shows that single features learn their task: images, tools, distillation and judges."""
