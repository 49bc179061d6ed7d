"""The jobs and their machines. The lengths of the texts are assumed, to resemble those of the named data sets."""

from dataclasses import dataclass, field, replace

GB = 10**9
SEVEN = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]


@dataclass(frozen=True)
class Machine:
    name: str
    gpu: float
    ram: float
    disk: float
    has_bfloat16: bool = True
    num_gpus: int = 1


T4 = Machine("Colab T4, 16 GB", 15.8 * GB, 12 * GB, 70 * GB, has_bfloat16=False)
RTX_4090 = Machine("RTX 4090, 24 GB", 25.3 * GB, 32 * GB, 200 * GB)
A100 = Machine("A100, 40 GB", 42.4 * GB, 80 * GB, 200 * GB)
H100 = Machine("H100, 80 GB", 85 * GB, 128 * GB, 500 * GB)


@dataclass(frozen=True)
class Data:
    """Lengths are log-normal around the medians ``prompt`` and ``response``, in tokens per turn."""

    kind: str
    rows: int
    prompt: int
    response: int = 0
    exchanges: int = 1


@dataclass(frozen=True)
class Job:
    title: str
    model: str
    machine: Machine
    data: Data
    recipe: str
    settings: dict = field(default_factory=dict)
    """The settings of the recipe or, for the entry point `trl`, the fields of the trainer's configuration."""
    entry: str = "command"
    """`command`, `loaded` for `fairlead.train` with a loaded model, or `trl`."""
    is_4bit: bool = False
    lora: dict | None = None
    """The arguments of the `LoraConfig` in a script."""
    reward_model: str | None = None
    """The name of a classifier, or `adapter` for one on the policy's base."""
    reasoning: int = 0
    """The number of tokens for which the published model thinks."""
    has_servers: bool = False


ULTRAFEEDBACK = Data("pairs", 60_000, 110, 260)
GSM8K = Data("problems", 7_473, 60)
NOTEBOOK = {"optim": "adamw_8bit", "fp16": True}  # Some notebooks page the optimizer, which needs CUDA.

JOBS = {
    "dpo-qwen3-4b": Job("DPO with QLoRA, as on UltraFeedback", "Qwen3-4B", T4, ULTRAFEEDBACK, "dpo", is_4bit=True),
    "grpo-llama-8b": Job("GRPO, as on GSM8K", "Llama-3.1-8B", H100, GSM8K, "grpo"),
    "grpo-thinking": Job(
        "GRPO with 3,000 tokens of reasoning", "Qwen3-4B", RTX_4090, GSM8K, "grpo", entry="loaded", reasoning=3000
    ),
    "grpo-long-reasoning": Job(
        "GRPO with QLoRA and 30,000 tokens of reasoning",
        "Llama-3.1-8B",
        RTX_4090,
        GSM8K,
        "grpo",
        {"grpo.max_new_tokens": 32_768},
        is_4bit=True,
        reasoning=30_000,
    ),
    "sft-photos": Job(
        "SFT on photos of 12 megapixels", "Qwen2.5-VL-7B", RTX_4090, Data("photos", 20_000, 25, 90), "sft"
    ),
    "sft-experts": Job(
        "SFT with LoRA on the experts",
        "Qwen3-30B-A3B",
        H100,
        Data("conversations", 20_000, 110, 300),
        "sft",
        {"model.adapter.target_modules": SEVEN},
    ),
    # TRL's notebooks sft_trl_lora_qlora and grpo_trl_lora_qlora.
    "trl-sft": Job(
        "TRL's notebook for SFT with QLoRA",
        "Qwen3-4B",
        T4,
        Data("conversations", 1_000, 70, 750),
        "sft",
        NOTEBOOK | {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 4, "max_length": 1024},
        "trl",
        is_4bit=True,
        lora={"r": 32, "target_modules": SEVEN},
    ),
    "trl-grpo": Job(
        "TRL's notebook for GRPO with QLoRA",
        "Qwen2-7B",
        T4,
        Data("problems", 3_622, 150),
        "grpo",
        NOTEBOOK | {"per_device_train_batch_size": 8, "num_generations": 8, "max_completion_length": 256},
        "trl",
        is_4bit=True,
        lora={"r": 32, "target_modules": SEVEN},
    ),
    # Unsloth's notebook Llama3.1_(8B)-Alpaca.
    "alpaca": Job(
        "Unsloth's notebook for SFT on Alpaca with QLoRA",
        "Llama-3.1-8B",
        T4,
        Data("conversations", 51_760, 25, 110),
        "sft",
        {"train.batch_size": 8, "data.max_length": 2048, "optim.name": "adamw-8bit"},
        "loaded",
        is_4bit=True,
        lora={"r": 16, "target_modules": SEVEN},
    ),
    # The Alignment Handbook's recipes/zephyr-7b-beta/sft/config_qlora.yaml.
    "zephyr-sft": Job(
        "Zephyr's SFT on UltraChat with QLoRA",
        "Mistral-7B",
        RTX_4090,
        Data("conversations", 200_000, 55, 270, exchanges=3),
        "sft",
        {"train.batch_size": 8, "data.max_length": 2048},
        is_4bit=True,
    ),
    # The five write-ups.
    "stackllama": Job(
        "StackLLaMA's PPO",
        "Llama-2-7B",
        RTX_4090,
        Data("prompts", 100_000, 130),
        "stack-llama/ppo",
        {"ppo.reward": "reward"},
        reward_model="adapter",
    ),
    "trlx-sentiment": Job(
        "trlX's PPO on IMDB",
        "OPT-1.3B",
        A100,
        Data("prompts", 25_000, 5),
        "imdb-sentiment-opt-1.3b",
        {"ppo.reward.path": "reward"},
        reward_model="DistilBERT",
    ),
    "parts-and-memory": Job(
        "PPO with a separate reward model of 2.7B",
        "Llama-2-7B",
        A100,
        Data("prompts", 50_000, 120),
        "ppo",
        {"ppo.reward": "reward"},
        reward_model="GPT-Neo-2.7B",
    ),
    "dpo-llama-2": Job(
        "DPO with QLoRA on Stack Exchange", "Llama-2-7B", RTX_4090, Data("pairs", 20_000, 130, 200), "dpo-qlora-llama2"
    ),
    "raft": Job(
        "LMFlow's RAFT, all weights",
        "GPT-Neo-2.7B",
        H100,
        Data("prompts", 82_000, 65),
        "raft/align",
        {"raft.reward": "reward", "data.eval_fraction": 0.025},
        reward_model="GPT-Neo-2.7B",
    ),
}


def multiply(machine, num_gpus, disk):
    return replace(
        machine, name=f"{num_gpus} x {machine.name.removeprefix('Colab ')}", num_gpus=num_gpus, disk=disk * GB
    )


CONVERSATIONS = Data("conversations", 20_000, 110, 300)
ALL_WEIGHTS = {"model.adapter": None}
SHARDED_JOBS = {
    "qlora-70b": Job("DPO with QLoRA", "Llama-3.1-70B", multiply(RTX_4090, 4, 500), ULTRAFEEDBACK, "dpo", is_4bit=True),
    "lora-8b": Job("SFT with LoRA", "Llama-3.1-8B", multiply(T4, 2, 70), CONVERSATIONS, "sft"),
    "full-8b": Job("SFT, all weights", "Llama-3.1-8B", multiply(A100, 8, 350), CONVERSATIONS, "sft", ALL_WEIGHTS),
    "ppo-70b": Job(
        "PPO with LoRA, and vLLM servers on further GPUs",
        "Llama-3.1-70B",
        multiply(H100, 8, 500),
        Data("prompts", 50_000, 120),
        "ppo",
        {"ppo.reward": "reward", "ppo.engine": "vllm", "ppo.vllm_servers": ["$SAMPLERS"]},
        reward_model="adapter",
        has_servers=True,
    ),
    "full-70b": Job("DPO, all weights", "Llama-3.1-70B", multiply(H100, 32, 3000), ULTRAFEEDBACK, "dpo", ALL_WEIGHTS),
}
"""None of them sets `train.shard`. Two ranks run each, and the planner is told the real number."""
