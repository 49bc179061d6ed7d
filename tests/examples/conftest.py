import pytest

from tests.tiny import build_tiny_base, build_tiny_tokenizer


@pytest.fixture
def chat_model(tmp_path):
    """Save a tiny chat model for the examples to use, and return its folder."""
    chat_tokenizer = build_tiny_tokenizer()
    chat_tokenizer.chat_template = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}assistant: "
    )
    build_tiny_base(context_length=1024).model.save_pretrained(tmp_path / "model")
    chat_tokenizer.save_pretrained(tmp_path / "model")
    return tmp_path / "model"
