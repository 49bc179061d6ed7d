# Drawn by `python -m tests.mutants.draw --number 40 --seed 0`.
- name: 'algorithms/shared/online/group_baseline.py, line 60: 1 -> 2'
  file: rollout/buffer.py
  old: '    return scores.amax(1) > scores.amin(1)'
  new: '    return scores.amax(1) > scores.amin(2)'
- name: 'algorithms/online_dpo.py, line 53: < -> <='
  file: algorithms/online_dpo.py
  old: 'if len(remaining) < 2:'
  new: 'if len(remaining) <= 2:'
- name: 'algorithms/online_dpo.py, line 59: 1 -> 2'
  file: algorithms/online_dpo.py
  old: '        second = {"max_min": -1, "max_max": 1, "max_random": 1 + permutation(key, len(ranked) - 1)[0]}[way]'
  new: '        second = {"max_min": -1, "max_max": 1, "max_random": 2 + permutation(key, len(ranked) - 1)[0]}[way]'
- name: 'algorithms/ppo.py, line 95: 1 -> 2'
  file: algorithms/ppo.py
  old: '    return 1 - float(unexplained)'
  new: '    return 2 - float(unexplained)'
- name: 'algorithms/pretrain.py, line 22: True -> False'
  file: algorithms/pretrain.py
  old: '    return (Pass("policy", (Term("nll", "token", nll),), frozenset({"logprobs"}), same_weight_per_token=True),)'
  new: '    return (Pass("policy", (Term("nll", "token", nll),), frozenset({"logprobs"}), same_weight_per_token=False),)'
- name: 'algorithms/settings/raft.py, line 50: not -> nothing'
  file: algorithms/settings/raft.py
  old: '        if self.adaptive_kl is not None and not self.kl_coef:'
  new: '        if self.adaptive_kl is not None and self.kl_coef:'
- name: 'algorithms/reward.py, line 237: == -> !='
  file: algorithms/reward.py
  old: head_correct = correct[:, k] if compared.attribute is None else correct[compared.attribute == k]
  new: head_correct = correct[:, k] if compared.attribute is None else correct[compared.attribute != k]
- name: 'algorithms/rft.py, line 78: not -> nothing'
  file: algorithms/rft.py
  old: '                if not math.isnan(score):'
  new: '                if math.isnan(score):'
- name: 'algorithms/rloo.py, line 32: 1 -> 2'
  file: algorithms/rloo.py
  old: '    if settings.normalize_advantages and len(advantages) > 1:'
  new: '    if settings.normalize_advantages and len(advantages) > 2:'
- name: 'algorithms/shared/online/rollout_source.py, line 146: + -> -'
  file: algorithms/shared/online/rollout_source.py
  old: '            self.num_steps = min(self.num_steps, self._step - self._position + steps)'
  new: '            self.num_steps = min(self.num_steps, self._step - self._position - steps)'
- name: 'algorithms/sft.py, line 38: == -> !='
  file: algorithms/sft.py
  old: '    return (Pass("policy", (term,), frozenset({"logprobs", "is_top"}), same_weight_per_token=settings.loss == "nll"),)'
  new: '    return (Pass("policy", (term,), frozenset({"logprobs", "is_top"}), same_weight_per_token=settings.loss != "nll"),)'
- name: 'algorithms/shared/online/reward_shaping.py, line 118: - -> +'
  file: algorithms/shared/online/reward_shaping.py
  old: scores - experience.scores / scale
  new: scores + experience.scores / scale
- name: 'ops/logit_chunks.py, line 133: 1 -> 2'
  file: ops/logit_chunks.py
  old: values.scatter_add_(1, targets[:, None]
  new: values.scatter_add_(2, targets[:, None]
- name: 'ops/logit_chunks.py, line 30: == -> !='
  file: ops/logit_chunks.py
  old: return raw if self.temperature == 1.0 else
  new: return raw if self.temperature != 1.0 else
- name: 'ops/policy.py, line 55: * -> /'
  file: ops/policy.py
  old: '    return 0.5 * torch.maximum(error, clipped_error)'
  new: '    return 0.5 / torch.maximum(error, clipped_error)'
- name: 'ops/preference.py, line 124: - -> +'
  file: ops/preference.py
  old: '    return -F.logsigmoid(beta * chosen) - F.logsigmoid(-beta * rejected)'
  new: '    return -F.logsigmoid(beta * chosen) + F.logsigmoid(-beta * rejected)'
- name: 'ops/sampling.py, line 105: 1 -> 2'
  file: ops/sampling.py
  old: .cumsum(1, dtype=torch.float64)
  new: .cumsum(2, dtype=torch.float64)
- name: 'ops/scores.py, line 49: == -> !='
  file: ops/scores.py
  old: same_group = (group[:, None] == group[None])[..., None]
  new: same_group = (group[:, None] != group[None])[..., None]
- name: 'rollout/sampling/products.py, line 108: False -> True'
  file: ops/onednn.py
  old: "    except (AttributeError, RuntimeError):\n        return False"
  new: "    except (AttributeError, RuntimeError):\n        return True"
- name: 'rollout/rewards/validate.py, line 86: 2 -> 3'
  file: rollout/rewards/validate.py
  old: return Span(start, end, require_finite(fields[2], name, text))
  new: return Span(start, end, require_finite(fields[3], name, text))
- name: 'rollout/rewards/spans.py, line 49: 0 -> 1'
  file: rollout/rewards/validate.py
  old: '    last = 0'
  new: '    last = 1'
  equivalent: any token but a special one sets it; where all are special, each ends at 0 either way
- name: 'rollout/rewards/spans.py, line 58: - -> +'
  file: rollout/rewards/validate.py
  old: num_characters += len(decoded) - len(tokenizer.decode(kept[start:read]))
  new: num_characters += len(decoded) + len(tokenizer.decode(kept[start:read]))
- name: 'rollout/filters.py, line 48: not -> nothing'
  file: rollout/filters.py
  old: '    return not text.strip()'
  new: '    return text.strip()'
- name: 'rollout/settings.py, line 73: and -> or'
  file: rollout/settings.py
  old: '        if self.collect == "local" and self.share is not None:'
  new: '        if self.collect == "local" or self.share is not None:'
- name: 'rollout/settings.py, line 35: > -> >='
  file: rollout/settings.py
  old: '        if limit > self.max_new_tokens:'
  new: '        if limit >= self.max_new_tokens:'
- name: 'rollout/engines/teacher.py, line 46: 1 -> 2'
  file: rollout/engines/teacher.py
  old: ids = response if rollout.finished or len(response) == 1 else response[:-1]
  new: ids = response if rollout.finished or len(response) == 2 else response[:-1]
- name: 'rollout/vllm/local.py, line 56, since moved to rollout/settings.py: not -> nothing'
  file: rollout/settings.py
  old: '        if self.engine == "vllm" and self.top_p < 1.0 and not self.top_k:'
  new: '        if self.engine == "vllm" and self.top_p < 1.0 and self.top_k:'
- name: 'training/checkpointer.py, line 99: == -> !='
  file: training/checkpointer.py
  old: is_last = progress.step == progress.num_steps
  new: is_last = progress.step != progress.num_steps
- name: 'training/checkpointer.py, line 136: == -> !='
  file: training/checkpointer.py
  old: '            return step % max(1, int(self._interval)) == 0'
  new: '            return step % max(1, int(self._interval)) != 0'
- name: 'training/checkpointer.py, line 151: - -> nothing'
  file: training/checkpointer.py
  old: 'for folder in list_checkpoints(self._folder)[::-1][keep:]:'
  new: 'for folder in list_checkpoints(self._folder)[::1][keep:]:'
- name: 'training/loop.py, line 71: 1 -> 2'
  file: training/loop.py
  old: '        clock.step += 1'
  new: '        clock.step += 2'
- name: 'training/loop.py, line 111: True -> False'
  file: training/recovery.py
  old: '        while True:'
  new: '        while False:'
- name: 'training/loop.py, line 203: + -> -'
  file: training/gradient.py
  old: '            counts[unit] = counts.get(unit, 0.0) + number'
  new: '            counts[unit] = counts.get(unit, 0.0) - number'
- name: 'training/optimizers.py, line 34: - -> +'
  file: training/optimizers.py
  old: '                torch._foreach_lerp_(momenta, gradients, 1 - beta2)'
  new: '                torch._foreach_lerp_(momenta, gradients, 1 + beta2)'
- name: 'training/optimizers.py, line 58: 1 -> 2'
  file: training/optimizers.py
  old: '                state["step"] += 1'
  new: '                state["step"] += 2'
