# Defects that were found in the code or the issues of other toolkits. Where none is seeded for a line, its reason is given.
1: the mean of micro-batch means in the place of a sum over the global count
2: advantages whitened, or rewards scaled, over padding or over a part of the batch
3: KL, entropy, ratio or losses summed over prompts and padding
4: an estimator of the KL used as a loss whose gradient is another's
5: whitening that adds the mean back
6: no clipping; a cosine schedule that is constant; a KL controller that moves at every step
7: the temperature, or what top-p cut, missing in the trainer's log-probabilities
8: dropout in a role that is compared with another
9: a fused loss that forgets the reference, label smoothing or the adapter
10: a batch in which every token is masked is learned
11: an adapter that was loaded frozen, rewards stuck at zero
12: the end of sequence not appended, masked, or twice; the beginning twice
13: "the prompt removed from a text after a decode (none seeded: responses are token ids throughout)"
14: prompt and answer of a pair parted within a word, or prompts that differ
15: "prompt and answer tokenised apart in the hope of a prefix (none seeded: it is one by construction, tests/data/rendering/test_render.py)"
16: "lengths in characters compared with limits in tokens (none seeded: limits see ids alone)"
17: rows cut or dropped without a count
18: a template without markers that masks every answer
19: "a reward that must share the policy's tokenizer (none seeded: rewards read texts)"
20: turns, ties and equal responses taken for something else
21: lines parted at U+0085; a byte order mark read as text
22: logits of all rows kept at once
23: text behind the end of sequence scored
24: a KL below zero from tokens that were forced or could not be drawn
25: stop strings that are missed
26: a resumed run that forgets its optimizer, its place, its statistics or its rollouts
27: a damaged file taken for a whole one
28: a reward saved without its head; heads left out of the count of parameters
29: a merge that is never compared
