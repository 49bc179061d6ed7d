"""Formats the results of the jobs for the README and for the page about their method."""

README_JOBS = {
    "tutor": "SFT on 184 rows: a science tutor that declines other subjects",
    "labels": "SFT on 160 reviews with one-word labels",
    "passages": "DPO on 300 pairs of answers about a passage, after SFT",
    "brevity": "`align` on 300 pairs that prefer one sentence",
    "problems": "GRPO on 200 word problems",
}
README_SEEDS = (0, 1, 2)
