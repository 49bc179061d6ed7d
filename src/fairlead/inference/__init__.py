"""Uses a trained model: files of responses, a chat, an API server, and export to llama.cpp and Ollama."""
