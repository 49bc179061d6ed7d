# Defects written by hand, one replacement each. peers: the line of peers.yaml that it stands for.
- name: the KL has the other sign
  file: ops/kl.py
  old: return policy_logprobs - reference_logprobs
  new: return reference_logprobs - policy_logprobs
  peers: 24

- name: k2 loses its half
  file: ops/kl.py
  old: return 0.5 * k1(
  new: return 1.0 * k1(

- name: k3 estimates the other direction
  file: ops/kl.py
  old: torch.expm1(-log_ratio) + log_ratio
  new: torch.expm1(log_ratio) - log_ratio
  peers: 4

- name: a masked sum counts padding
  file: ops/masked.py
  old: return torch.where(mask, values, 0.0).sum()
  new: return values.sum()
  peers: 3

- name: whitening divides by padding too
  file: ops/masked.py
  old: count = mask.sum().clamp(min=1)
  new: count = mask.new_tensor(mask.numel(), dtype=torch.long)
  peers: 2

- name: whitening adds the mean back
  file: ops/masked.py
  old: torch.where(mask, shifted * scale, 0.0)
  new: torch.where(mask, shifted * scale + mean, 0.0)
  peers: 5

- name: whitening leaves values off the mask
  file: ops/masked.py
  old: return torch.where(mask, shifted * scale, 0.0)
  new: return shifted * scale
  peers: 2

- name: sums of sequences count prompts and padding
  file: ops/masked.py
  old: index_add(0, indices, torch.where(mask, values, 0).flatten())
  new: index_add(0, indices, values.flatten())
  peers: 3

- name: the surrogate takes the larger of the two
  file: ops/policy.py
  old: objective = torch.minimum(
  new: objective = torch.maximum(

- name: clip-higher is ignored
  file: ops/policy.py
  old: "1 + high) * advantages\n    # The minimum"
  new: "1 + low) * advantages\n    # The minimum"

- name: the surrogate is descended
  file: ops/policy.py
  old: return -objective
  new: return objective

- name: the dual clip takes the smaller
  file: ops/policy.py
  old: torch.maximum(objective, dual_clip * advantages)
  new: torch.minimum(objective, dual_clip * advantages)

- name: the ratio is upside down
  file: ops/policy.py
  old: return torch.exp(logprobs - behaviour_logprobs)
  new: return torch.exp(behaviour_logprobs - logprobs)

- name: the ratio of a sequence is not length-normalised
  file: ops/policy.py
  old: mask, owner, number) / lengths
  new: mask, owner, number)

- name: the value loss takes the better of the two
  file: ops/policy.py
  old: torch.maximum(error, clipped_error)
  new: torch.minimum(error, clipped_error)

- name: values are clipped around the returns
  file: ops/policy.py
  old: (old_values + clipped_change - returns) ** 2
  new: (values - returns).clamp(-value_clip_range, value_clip_range) ** 2

- name: the value loss loses its half
  file: ops/policy.py
  old: return 0.5 * torch.maximum(
  new: return torch.maximum(

- name: the score stands at the last column, not at the last token
  file: ops/returns.py
  old: rewards[rows, lengths - 1] += scores
  new: rewards[rows, -1] += scores
  peers: 23

- name: the KL is a bonus
  file: ops/returns.py
  old: rewards = torch.where(inside, -kl_coef * kl, 0.0)
  new: rewards = torch.where(inside, kl_coef * kl, 0.0)

- name: the KL of padding is charged
  file: ops/returns.py
  old: rewards = torch.where(inside, -kl_coef * kl, 0.0)
  new: rewards = -kl_coef * kl
  peers: 3

- name: GAE takes the value of the same token for the next
  file: ops/returns.py
  old: gamma * next_values - values[:, t]
  new: gamma * values[:, t] - values[:, t]

- name: GAE forgets lambda
  file: ops/returns.py
  old: delta + gamma * gae_lambda * running
  new: delta + gamma * running

- name: GAE looks past the end of a response
  file: ops/returns.py
  old: |2
        values = torch.where(inside, values, 0.0)
  new: ''
  peers: 2

- name: returns are the advantages alone
  file: ops/returns.py
  old: torch.where(inside, advantages + values, 0.0)
  new: torch.where(inside, advantages, 0.0)

- name: rewards to go are not discounted
  file: ops/returns.py
  old: |-
    running = rewards[:, t] + gamma * running
            returns
  new: |-
    running = rewards[:, t] + running
            returns

- name: the response is in its own baseline
  file: ops/returns.py
  old: '* num_samples / (num_samples - 1)'
  new: ''

- name: the baseline is the mean of all prompts
  file: ops/returns.py
  old: "scores.mean(1, keepdim=True)\n    if not scale:"
  new: "scores.mean()\n    if not scale:"
  peers: 2

- name: a group that scores alike is blown up
  file: ops/returns.py
  old: return torch.where(scores_differ, standardised, 0.0)
  new: return standardised

- name: the temperature is dropped
  file: ops/logit_chunks.py
  old: return raw if self.temperature == 1.0 else raw.div_(self.temperature)
  new: return raw
  peers: 7

- name: the temperature is missing in the gradient
  file: ops/logit_chunks.py
  old: gradient.div_(self.temperature)
  new: pass
  peers: 7

- name: the soft cap is a hard one
  file: ops/logit_chunks.py
  old: raw.div_(self.cap).tanh_().mul_(self.cap)
  new: raw.clamp_(-self.cap, self.cap)

- name: the entropy is below zero
  file: ops/logit_chunks.py
  old: entropy = -(logits.exp() * logits)
  new: entropy = (logits.exp() * logits)
  peers: 3

- name: the target has no gradient of its own
  file: ops/logit_chunks.py
  old: add_at_targets(grad_logits, targets, upstream)
  new: add_at_targets(grad_logits, targets, 0 * upstream)

- name: log-probabilities forget what was cut by top-p
  file: ops/logprobs.py
  old: logits.masked_fill_(allowed.truncated[chunk, None], -torch.inf)
  new: ''
  peers: 7

- name: log-probabilities forget what could not be drawn
  file: ops/logprobs.py
  old: masked_fill_(banned >= 0, -torch.inf)
  new: masked_fill_(banned < -1, -torch.inf)
  peers: 24

- name: the adapter on the head is forgotten
  file: ops/logprobs.py
  old: up.to(logits.dtype).t())
  new: up.to(logits.dtype).t(), alpha=0.0)
  peers: 9

- name: gradients taken forward serve any loss
  file: ops/logprobs.py
  old: bool((upstream == upstream[:1]).all())
  new: 'True'
  peers: 9

- name: the whole KL has the other sign
  file: ops/logprobs.py
  old: ratio = torch.sub(log_p, log_q, out=log_q)
  new: ratio = torch.sub(log_q, log_p, out=log_q)

- name: logits of all rows exist at once
  file: ops/logprobs.py
  old: return max(MIN_CHUNK_ROWS, CHUNK_ELEMENTS //
  new: return max(MIN_CHUNK_ROWS, 4096 * CHUNK_ELEMENTS //
  peers: 22

- name: the pair of DPO is swapped
  file: ops/preference.py
  old: "(chosen - rejected)\n    loss_if_correct = -F.logsigmoid(logits)\n    loss_if_flipped = -F.logsigmoid(-logits)\n    return"
  new: "(rejected - chosen)\n    loss_if_correct = -F.logsigmoid(logits)\n    loss_if_flipped = -F.logsigmoid(-logits)\n    return"

- name: label smoothing is dropped
  file: ops/preference.py
  old: return (1 - label_smoothing) * loss_if_correct + label_smoothing * loss_if_flipped
  new: return loss_if_correct
  peers: 9

- name: IPO aims at twice its margin
  file: ops/preference.py
  old: target_gap = 1 / (2 * beta)
  new: target_gap = 1 / beta

- name: robust DPO is not scaled
  file: ops/preference.py
  old: return debiased / (1 - 2 * label_smoothing)
  new: return debiased

- name: KTO's sides are swapped
  file: ops/preference.py
  old: torch.where(good, -margin, margin)
  new: torch.where(good, margin, -margin)

- name: BCO's shift has the other sign
  file: ops/preference.py
  old: margin = rewards - shift
  new: margin = rewards + shift

- name: SimPO's margin has the other sign
  file: ops/preference.py
  old: beta * (chosen - rejected) - gamma)
  new: beta * (chosen - rejected) + gamma)

- name: the odds are the probability
  file: ops/preference.py
  old: return logprobs - log_complement
  new: return logprobs + 0.0

- name: the forward KL of f-DPO is upside down
  file: ops/preference.py
  old: return -torch.exp(-log_ratios)
  new: return -torch.exp(log_ratios)

- name: the nucleus loses the token that fills it
  file: ops/sampling.py
  old: masses.cumsum(1, dtype=torch.int32) - masses < missing
  new: masses.cumsum(1, dtype=torch.int32) < missing
  peers: 7

- name: top-k keeps one less
  file: ops/sampling.py
  old: logits.masked_fill(logits < floors, -torch.inf)
  new: logits.masked_fill(logits <= floors, -torch.inf)

- name: both draws of a token are one
  file: ops/sampling.py
  old: _inverse_cdf(block_probs, uniforms[1])
  new: _inverse_cdf(block_probs, uniforms[0])

- name: the sampler reports the likeliest token's log-probability
  file: ops/sampling.py
  old: return token, probs.gather(1, token[:, None])[:, 0].log()
  new: return token, probs.amax(1).log()

- name: all tokens of a response have one draw
  file: ops/sampling.py
  old: _mix(_mix(_mix(items + _to_signed(key)) + tokens) + draw)
  new: _mix(_mix(_mix(items + _to_signed(key))) + draw)

- name: the reward's margin has the other sign
  file: ops/scores.py
  old: difference = difference - margin
  new: difference = difference + margin

- name: a place of a ranking is drawn without itself
  file: ops/scores.py
  old: level[None] >= level[:, None]
  new: level[None] > level[:, None]

- name: centring pushes a pair together
  file: ops/scores.py
  old: (chosen_scores + rejected_scores).square()
  new: (chosen_scores - rejected_scores).square()

- name: disagreement is that of a sample
  file: ops/scores.py
  old: scores.std(-1, correction=0)
  new: scores.std(-1)

- name: the mean of micro-batch means
  file: training/gradient.py
  old: losses.append(term.weight * loss_sum / counts[term.unit])
  new: losses.append(term.weight * loss_sum / batch.counts[term.unit])
  peers: 1

- name: every loss is divided by the tokens
  file: training/gradient.py
  old: losses.append(term.weight * loss_sum / counts[term.unit])
  new: losses.append(term.weight * loss_sum / counts["token"])
  peers: 1

- name: the weights of a mix are dropped
  file: training/gradient.py
  old: losses.append(term.weight * loss_sum / counts[term.unit])
  new: losses.append(loss_sum / counts[term.unit])
  peers: 9

- name: the last micro-batch alone has a gradient
  file: training/gradient.py
  old: '            (loss * loss_scale).backward()'
  new: "            models.zero_grad()\n                (loss * loss_scale).backward()"

- name: backward runs outside the role
  file: training/gradient.py
  old: (loss * loss_scale).backward()
  new: "with models.use(models.roles[0]):\n                    (loss * loss_scale).backward()"
  peers: 11

- name: a batch of masked tokens is learned
  file: training/gradient.py
  old: 'if not counts.get(unit):'
  new: 'if False:'
  peers: 10

- name: a step with an infinite gradient is taken
  file: training/loop.py
  old: 'if not finite and factor <= 1:'
  new: 'if False:'
  peers: 6

- name: the optimizer forgets at every step
  file: training/loop.py
  old: 'if pace.fresh:'
  new: 'if True:'

- name: the rate of a round is ignored
  file: training/loop.py
  old: optimizer.step(clock.step, pace.rate)
  new: optimizer.step(clock.step)
  peers: 6

- name: each step has the same dropout
  file: training/loop.py
  old: stream_key(seed, "dropout", clock.step,
  new: stream_key(seed, "dropout", 0,

- name: held-out losses are measured with dropout
  file: training/gradient.py
  old: "models.eval()\n    try:\n        with models.gathered_weights():\n            for turn, batch in enumerate(_prepare_batches("
  new: "try:\n        with models.gathered_weights():\n            for turn, batch in enumerate(_prepare_batches("
  peers: 8

- name: no gradient is clipped
  file: training/optim.py
  old: 'if self._section.max_grad_norm is not None:'
  new: 'if False:'
  peers: 6

- name: the cosine schedule is constant
  file: training/optim.py
  old: else 0.5 * (1 + math.cos(math.pi * progress))
  new: else 1.0
  peers: 6

- name: the first step of the warm-up does nothing
  file: training/optim.py
  old: return (step - 1 if timing == "transformers" else step) / warmup_steps
  new: return (step - 1) / warmup_steps

- name: biases and norms decay
  file: training/optim.py
  old: 'if p.ndim < 2], "weight_decay": 0.0}'
  new: 'if p.ndim < 2], "weight_decay": section.weight_decay}'

- name: gradients pile up over steps
  file: training/optim.py
  old: |2
            self._torch.zero_grad(set_to_none=True)
            return rate
  new: |2
            return rate

- name: the loss scale stays in the gradient
  file: training/optim.py
  old: torch._foreach_mul_(gradients, 1 / loss_scale)
  new: torch._foreach_mul_(gradients, 1.0)

- name: a resumed run begins its optimizer anew
  file: training/optim.py
  old: 'for key, value in tensors.items():'
  new: 'for key, value in ():'
  peers: 26

- name: Lion uses one momentum for both
  file: training/optimizers.py
  old: torch._foreach_lerp(momenta, gradients, 1 - beta1)
  new: torch._foreach_lerp(momenta, gradients, 1 - beta2)

- name: Muon makes nothing orthogonal
  file: training/optimizers.py
  old: orthogonalize(nesterov)
  new: nesterov

- name: AdamW corrects no bias
  file: training/optimizers.py
  old: value=-rate / (1 - beta1 ** state["step"])
  new: value=-rate

- name: moments are rounded down
  file: ops/rounding.py
  old: '(bits + noise) & -unit'
  new: 'bits & -unit'

- name: the loss scale never grows
  file: training/loss_scale.py
  old: 'elif self._good_steps == self.interval:'
  new: 'elif False:'

- name: a larger perplexity is better
  file: training/early_stopping.py
  old: metric.endswith(("loss", "perplexity"))
  new: metric.endswith(("loss",))

- name: a damaged checkpoint is taken for a whole one
  file: training/checkpoint.py
  old: not path.is_file() or file_sha256(path) != digest
  new: not path.is_file()
  peers: 27

- name: a resumed run begins its parts anew
  file: training/checkpoint.py
  old: part.load_state_dict(state[name])
  new: _ = state[name]
  peers: 26

- name: a run resumes from its oldest checkpoint
  file: training/checkpoint.py
  old: names.pop()
  new: names.pop(0)
  peers: 26

- name: the best checkpoint is pruned
  file: training/checkpointer.py
  old: |2
                if folder not in pinned:
  new: |2
                if folder:

- name: a resumed run keeps the weights of the start
  file: training/checkpoint.py
  old: |2-
            load_weights(folder, self.parameters, self.ranks)
            states
  new: |2-
            states
  peers: 26

- name: another number of threads continues silently
  file: training/checkpoint.py
  old: 'if manifest["threads"] != torch.get_num_threads():'
  new: 'if False:'
  peers: 26

- name: advantages stand at other responses
  file: algorithms/shared/online/rollout_source.py
  old: responses = [response for index in group for response in selected[index]]
  new: responses = sorted(response for index in group for response in selected[index])

- name: the KL controller moves at every step
  file: algorithms/shared/online/rollout_source.py
  old: self._ended_early = exceeds_kl or exceeds_ratio
  new: "self._ended_early = exceeds_kl or exceeds_ratio\n        self._shaper.finish_round()"
  peers: 6

- name: target_kl is ignored
  file: algorithms/shared/online/rollout_source.py
  old: exceeds_kl = self._target_kl is not None and metrics["policy/approx_kl"] > self._target_kl
  new: exceeds_kl = False

- name: a resumed round begins anew
  file: algorithms/shared/online/rollout_source.py
  old: self._position = int(state["position"])
  new: self._position = 0
  peers: 26

- name: another round's rollouts are continued
  file: algorithms/shared/online/rollout_source.py
  old: 'if self._position and digest != self._digest:'
  new: 'if False:'
  peers: 26

- name: the value's warm-up is a step short
  file: algorithms/shared/online/rollout_source.py
  old: 'return self._step <= self._warm_up'
  new: 'return self._step < self._warm_up'

- name: spreads of rounds are added without their means' distance
  file: algorithms/shared/online/reward_shaping.py
  old: self.squares + squares + shift**2 * self.number * number / total
  new: self.squares + squares

- name: a dear KL becomes cheaper
  file: algorithms/shared/online/reward_shaping.py
  old: kl / adaptive.target - 1
  new: 1 - kl / adaptive.target

- name: the statistics of the rewards restart with the run
  file: algorithms/shared/online/reward_shaping.py
  old: self._moments = Moments(int(number), float(mean), float(squares))
  new: self._moments = Moments()
  peers: 26

- name: rewards are scaled by the first round's spread twice
  file: algorithms/shared/online/reward_shaping.py
  old: max(used.deviation, 1e-8)
  new: max(used.deviation**2, 1e-8)
  peers: 2

- name: the KL in the loss is charged in the reward as well
  file: algorithms/shared/online/reward_shaping.py
  old: kl_coef = 0.0 if settings.use_kl_loss else self._kl_coef
  new: kl_coef = self._kl_coef

- name: the measured KL has the other sign
  file: algorithms/shared/online/evaluation.py
  old: k1(new, old)
  new: k1(old, new)

- name: importance weights are upside down
  file: algorithms/shared/online/policy_loss.py
  old: (trainer - sampler).exp().clamp(
  new: (sampler - trainer).exp().clamp(

- name: the policy is its own behaviour policy
  file: algorithms/shared/online/policy_loss.py
  old: old = batch.behaviour_logprobs
  new: old = outputs.logprobs.detach()

- name: importance weights are ignored
  file: algorithms/shared/online/policy_loss.py
  old: loss = loss * weights
  new: pass

- name: long responses weigh more
  file: algorithms/shared/online/policy_loss.py
  old: values / lengths.clamp(min=1)[batch.sequence_ids]
  new: values

- name: the constant of Dr. GRPO is dropped
  file: algorithms/shared/online/policy_loss.py
  old: masked_sum(values, batch.loss_mask) / max_new_tokens
  new: masked_sum(values, batch.loss_mask)

- name: entropy is a penalty
  file: algorithms/shared/online/policy_loss.py
  old: return -reduce(outputs.entropy, batch), {}
  new: return reduce(outputs.entropy, batch), {}

- name: k3 as a loss descends the forward KL
  file: algorithms/shared/online/policy_loss.py
  old: kl = ratio * k3(
  new: kl = k3(
  peers: 4

- name: the logged KL to the round's start is the other one
  file: algorithms/shared/online/policy_loss.py
  old: k3(old, new.detach())
  new: k3(new.detach(), old)

- name: finished responses are dropped
  file: algorithms/shared/online/group_baseline.py
  old: keep &= experience.finished
  new: keep &= ~experience.finished

- name: what is dropped of a group stands at other prompts
  file: algorithms/shared/online/group_baseline.py
  old: .repeat_interleave(experience.num_samples)
  new: .repeat(experience.num_samples)

- name: PPO whitens over padding
  file: algorithms/ppo.py
  old: advantages = whiten(advantages, inside)
  new: advantages = whiten(advantages, inside | True)
  peers: 2

- name: PPO's value loss counts padding and prompts
  file: algorithms/ppo.py
  old: return masked_sum(loss, batch.loss_mask), {
  new: return loss.sum(), {
  peers: 3

- name: RLOO forgets the KL
  file: algorithms/rloo.py
  old: rewards = shaped.rewards.sum(1)
  new: rewards = shaped.scores

- name: GRPO always divides by the group's spread
  file: algorithms/grpo.py
  old: scale=settings.scale == "group"
  new: scale=True

- name: the baseline of REINFORCE++ is taken off the baseline
  file: algorithms/shared/online/reward_shaping.py
  old: (group_advantages(scores, scale=False) - scores)
  new: group_advantages(scores, scale=False)

- name: RAFT ranks by the score before the KL
  file: algorithms/raft.py
  old: rewards = shaped.rewards.sum(1)
  new: rewards = experience.scores

- name: RFT keeps what scores above the threshold alone
  file: algorithms/rft.py
  old: keep = torch.stack([scores >= threshold
  new: keep = torch.stack([scores > threshold

- name: a tie makes a pair
  file: algorithms/online_dpo.py
  old: if keys[chosen] > keys[rejected] else None
  new: if keys[chosen] >= keys[rejected] else None
  peers: 20

- name: the better response of a pair is rejected
  file: algorithms/online_dpo.py
  old: |-
    chosen=first + better,
            rejected=first + 1 - better,
  new: |-
    chosen=first + 1 - better,
            rejected=first + better,

- name: the reference is forgotten
  file: algorithms/shared/offline/responses.py
  old: response_sums(outputs.logprobs - reference, batch, form)
  new: response_sums(outputs.logprobs, batch, form)
  peers: 9

- name: log-probabilities of responses are not length-normalised
  file: algorithms/shared/offline/responses.py
  old: return sums / response_lengths(batch) if form.length == "mean" else sums
  new: return sums

- name: LD-DPO shares the longer length
  file: algorithms/shared/offline/responses.py
  old: shorter_length = torch.minimum(
  new: shorter_length = torch.maximum(

- name: the likelihood is that of both responses
  file: algorithms/shared/offline/responses.py
  old: return -response_logprobs(outputs, batch)[batch.chosen].sum(), {}
  new: return -response_logprobs(outputs, batch).sum(), {}

- name: a tie counts as won
  file: algorithms/shared/offline/responses.py
  old: 0.5 * (chosen == rejected).sum()
  new: (chosen == rejected).sum()
  peers: 20

- name: ODPO pulls a pair together
  file: algorithms/dpo.py
  old: offset = -settings.margin_coef * batch.margin
  new: offset = settings.margin_coef * batch.margin

- name: a moving reference is asked as the policy
  file: algorithms/dpo.py
  old: call(batch, _NEEDS, role="reference")
  new: call(batch, _NEEDS)

- name: AOT's sorted margins belong to the own pair
  file: algorithms/shared/offline/dpo_losses.py
  old: 'return {"shift": reference_margins - matched_margins}'
  new: 'return {"shift": matched_margins - reference_margins}'

- name: KTO's reference point may be below zero
  file: algorithms/kto.py
  old: total.new_tensor(sums["total"] / sums["count"]).clamp(min=0)
  new: total.new_tensor(sums["total"] / sums["count"])

- name: KTO's weights are swapped
  file: algorithms/kto.py
  old: weights[batch.label] = settings.desirable_weight
  new: weights[~batch.label] = settings.desirable_weight

- name: BCO's shift is the mean of all
  file: algorithms/bco.py
  old: shift = torch.stack(class_means).mean()
  new: shift = all_rewards.mean()

- name: the cached reference may be another model
  file: algorithms/shared/offline/reference.py
  old: "{\n            \"op_version\": OP_VERSION,\n            **_describe_numerics(stage),\n            **_hash_weights(stage.models),"
  new: '{"op_version": OP_VERSION, **_describe_numerics(stage),'
  peers: 26

- name: the reference moves every step
  file: algorithms/shared/offline/reference.py
  old: 'if done and done % self._every == 0:'
  new: 'if done:'

- name: a bootstrap counts nothing
  file: algorithms/reward.py
  old: weight if times is None else weight * times
  new: weight if times is None else weight * times.clamp(1, 1)

- name: the margin of a pair is not scaled
  file: algorithms/reward.py
  old: else settings.margin_coef * pairs.margin
  new: else pairs.margin

- name: labels of a reward are swapped
  file: algorithms/reward.py
  old: torch.where(good, scores, -scores), torch.zeros_like
  new: torch.where(good, -scores, scores), torch.zeros_like

- name: ties of a ranking have an order
  file: algorithms/shared/offline/reward_data.py
  old: levels[-1] + (score < previous)
  new: levels[-1] + (score <= previous)
  peers: 20

- name: the weight of DFT has a gradient
  file: algorithms/sft.py
  old: outputs.logprobs.detach().exp()
  new: outputs.logprobs.exp()

- name: perplexity has the base two
  file: algorithms/shared/likelihood.py
  old: math.exp(min(
  new: math.exp2(min(

- name: the temperature multiplies
  file: rollout/sampling/draws.py
  old: logits.div_(choice.temperature
  new: logits.mul_(choice.temperature
  peers: 7

- name: a response may end before its minimum
  file: rollout/sampling/draws.py
  old: logits[:, end].masked_fill_(is_early, -torch.inf)
  new: pass
  peers: 24

- name: the log-probabilities of generate ignore the minimum length
  file: rollout/engines/hf_generate.py
  old: len(logits), self._renderer.ends, logits.device)
  new: len(logits), (), logits.device)
  peers: 24

- name: what could not be drawn is not recorded
  file: rollout/sampling/responses.py
  old: (*renderer.ends * early, *[-1] * ((length - early) * len(renderer.ends))) if early else None
  new: None
  peers: 24

- name: what was cut is not recorded
  file: rollout/sampling/responses.py
  old: tuple(drawn.kept) if is_truncated(sampling) else None
  new: None
  peers: 7

- name: text goes on after the end of sequence
  file: rollout/sampling/loop.py
  old: if token in self._renderer.ends or is_stopped
  new: if is_stopped
  peers: 23

- name: each chunk of prompts has the same draws
  file: rollout/engines/native.py
  old: job.first_item * job.num_samples - len(requests)
  new: -len(requests)

- name: a stop string across tokens is missed
  file: rollout/sampling/stop_strings.py
  old: '[*self._tails[row][1 - self._window :], token]'
  new: '[token]'
  peers: 25

- name: responses are measured at temperature one
  file: rollout/collect.py
  old: "            experience.trees,\n            temperature=self.sampling.temperature,"
  new: "            experience.trees,\n            temperature=1.0,"
  peers: 7

- name: responses are measured over the whole vocabulary
  file: rollout/measure.py
  old: batch = replace(batch, support=support_of(responses))
  new: batch = replace(batch, support=None)
  peers: 7

- name: the reference is the policy
  file: rollout/measure.py
  old: 'with models.use(role):'
  new: 'with models.use("policy" if role == "reference" else role):'
  peers: 9

- name: a changed round is read back
  file: rollout/store.py
  old: not path.is_file() or file_sha256(path) != digest
  new: not path.is_file()
  peers: 27

- name: a sampled chunk is sampled again
  file: rollout/store.py
  old: |2-
            if rows is not None:
                return
  new: |2-
            if False:
                return
  peers: 26

- name: scores move up past what was discarded
  file: rollout/rows.py
  old: 'for i, value in zip(kept, values, strict=True):'
  new: 'for i, value in enumerate(values):'

- name: every epoch asks the prompts in one order
  file: rollout/rows.py
  old: stream_key(seed, "prompts", epoch)
  new: stream_key(seed, "prompts", 0)

- name: the first new token repeats a position
  file: rollout/sampling/slot_decoder.py
  old: row.length - row.saved_positions]
  new: row.length - row.saved_positions - 1]

- name: rows that finish take others with them
  file: rollout/sampling/model_decoder.py
  old: return tokens[order]
  new: 'return tokens[: len(order)]'

- name: the worst responses are selected
  file: rollout/select.py
  old: order = keys.sort(dim=1, descending=True, stable=True)
  new: order = keys.sort(dim=1, descending=False, stable=True)

- name: distinct n-grams are counted over different ones
  file: results/diagnostics/diversity.py
  old: len(counts) / counts.total() if counts else 0.0
  new: len(counts) / len(counts) if counts else 0.0

- name: joined projections all give the first one's output
  file: rollout/sampling/layers.py
  old: compute(states)[self.index]
  new: compute(states)[0]

- name: no end of sequence is appended
  file: data/rendering/render.py
  old: '        return (*ids[:size], end)'
  new: '        return tuple(ids[:size])'
  peers: 12

- name: an end of sequence is appended to one
  file: data/rendering/render.py
  old: 'while size and ids[size - 1] in (end, self._text_end):'
  new: 'while False:'
  peers: 12

- name: a beginning of sequence is put before one
  file: data/rendering/render.py
  old: 'and ids[: len(self._bos)] != list(self._bos):'
  new: 'and True:'
  peers: 12

- name: prompts that are too long vanish uncounted
  file: data/rendering/render.py
  old: counts.dropped[PROMPT_TOO_LONG.format(limit=self.max_prompt_length)] += 1
  new: pass
  peers: 17

- name: rows that are cut are not counted
  file: data/rendering/trees.py
  old: counts.cut += list(truncated) != list(whole)
  new: counts.cut += 0
  peers: 17

- name: the assistant's turns are masked
  file: data/rendering/drafts.py
  old: counts=segment.turn in missing
  new: counts=False
  peers: 18

- name: the end of sequence is masked
  file: data/batching/pack.py
  old: loss_mask[b, span] = is_sampled
  new: 'loss_mask[b, span.start : span.stop - 1] = True'
  peers: 12

- name: a second response is predicted from the first
  file: data/batching/pack.py
  old: previous[b, offset] = root[-1] if size else -1
  new: previous[b, offset] = offset - 1 if size else -1

- name: log-probabilities are shifted by one
  file: data/batching/pack.py
  old: previous[b, span] = np.arange(offset - 1, span.stop - 1)
  new: previous[b, span] = np.arange(offset, span.stop)

- name: responses to one prompt see each other
  file: data/batching/pack.py
  old: subtree_end[b, span] = span.stop
  new: subtree_end[b, span] = end

- name: a second response continues the first one's positions
  file: data/batching/pack.py
  old: np.arange(size, size + len(response))
  new: np.arange(at - start, at - start + len(response))

- name: the rejected response is the chosen one
  file: data/batching/pack.py
  old: |-
    chosen=chosen,
            rejected=chosen + 1,
  new: |-
    chosen=chosen + 1,
            rejected=chosen,

- name: prompts of a pair may differ
  file: data/reading/hh.py
  old: 'if chosen_turns[:-1] != rejected_turns[:-1]:'
  new: 'if False:'
  peers: 14

- name: two turns of one speaker run
  file: data/reading/hh.py
  old: 'if any(role == following for role, following in pairwise(roles)):'
  new: 'if False:'
  peers: 20

- name: a marker inside a line begins a turn
  file: data/reading/hh.py
  old: TURN = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant):")
  new: TURN = re.compile(r"(?:\A\s*|\b)(Human|Assistant):")
  peers: 20

- name: a pair of equal responses is learned
  file: data/reading/hh.py
  old: 'if chosen_turns == rejected_turns:'
  new: 'if False:'
  peers: 20

- name: lines end at U+0085
  file: data/sources/limits.py
  old: piece.split(end)
  new: piece.replace("\x85", end).split(end)
  peers: 21

- name: a byte order mark is text
  file: data/sources/decoding.py
  old: codecs.iterdecode(chunks, encoding)
  new: codecs.iterdecode(chunks, encoding.removesuffix("-sig"))
  peers: 21

- name: dropout stays on where roles are compared
  file: models/roles/networks.py
  old: role_layout.disable_dropout(self)
  new: pass
  peers: 8

- name: gradients vanish when roles are switched
  file: models/roles/networks.py
  old: |2
                parameter.requires_grad_(is_trained)
  new: |2
                pass
  peers: 11

- name: heads are left out of the trainable parameters
  file: models/roles/networks.py
  old: '"trainable": sum(p.numel() for p in self.trainable.values()),'
  new: '"trainable": sum(p.numel() for n, p in self.trainable.items() if not n.startswith("heads.")),'
  peers: 28

- name: a reward is saved without its head
  file: models/saving/save.py
  old: 'Parameter(score.detach()'
  new: 'Parameter(0 * score.detach()'
  peers: 28

- name: a merge that differs is not noticed
  file: models/merge/verify.py
  old: gap = (first.double() - second.double()).abs()
  new: gap = 0 * (first.double() - second.double()).abs()
  peers: 29

- name: rewards that are stuck at zero are not named
  file: results/diagnostics/rules/catalog.py
  old: 'if now["rewards/chosen"] != 0 or now["rewards/rejected"] != 0 or now.get("rewards/fresh_reference"):'
  new: 'if True:'
  peers: 11

- name: the preferred responses excuse no defect
  file: results/diagnostics/damage.py
  old: max(self.before, self.preferred or 0.0)
  new: self.before

- name: a rise within the noise is damage
  file: results/diagnostics/damage.py
  old: ' and find_direction(finding.change) > 0'
  new: ''

- name: preferred refusals excuse declining everyday requests
  file: results/diagnostics/damage.py
  old: intent.imitates and shown
  new: shown

- name: a verifier excuses missing answers
  file: results/diagnostics/damage.py
  old: '("repetitive", "empty"):'
  new: '("repetitive",):'

- name: a specialist is called damaged
  file: results/diagnostics/damage.py
  old: narrow_task if is_narrow else damage
  new: damage

- name: fewer loops excuse a collapse
  file: results/diagnostics/damage.py
  old: ' and finding.after < NEARLY_ALL'
  new: ''

- name: ungraded responses are not reported
  file: results/diagnostics/damage.py
  old: counts[reason] > (1 - NEARLY_ALL) * len(pairs)
  new: 'False'

- name: a response that is cut off in its reasoning is graded
  file: results/diagnostics/defects.py
  old: '    if response.tokens:'
  new: '    if True:'

- name: a preferred refusal is off topic
  file: results/diagnostics/defects.py
  old: coverage >= MIN_STOCK_COVERAGE
  new: 'False'

- name: selection reads the prompts of the verdict
  file: results/diagnostics/selection.py
  old: candidate, "selection")
  new: candidate, "verdict")

- name: a selected model is not confirmed
  file: results/diagnostics/selection.py
  old: 'if _is_clean(checks[candidate]):'
  new: 'if True:'

- name: the earliest sound candidate is selected
  file: results/diagnostics/selection.py
  old: reverse=True
  new: reverse=False

- name: the last weights are left without evidence
  file: results/diagnostics/selection.py
  old: elif _has_no_gain(evidence, last) or
  new: elif True or

- name: a damaged model is usable
  file: results/diagnostics/outcome.py
  old: (Result.WORSE, Result.DAMAGED,
  new: (Result.WORSE,

- name: diversity outranks a verifier
  file: results/diagnostics/overoptimisation.py
  old: if has_verifier(heldout)
  new: if False

- name: a penalty has no upper bound
  file: run/interventions/penalty.py
  old: .clamp(0, 1)
  new: .clamp(0, 99)

- name: the KL of a small probe is not per response
  file: run/monitoring/probe.py
  old: kl_from_start / num_responses
  new: kl_from_start / 32

- name: the selected weights are not saved
  file: run/ending/finish.py
  old: self._candidates.use(candidate)
  new: self._candidates.use(Candidate(stage.step()))

- name: a run without sound weights saves its damaged ones
  file: run/ending/selector.py
  old: START if selection.candidate == damaged else selection.candidate
  new: selection.candidate

- name: the step before an over-optimisation is not pinned
  file: run/ending/selector.py
  old: (self._best.step, self._monitor.best_step)
  new: (self._best.step,)

- name: save_best trusts an over-optimised reward
  file: run/interventions/save_best.py
  old: return evidence.overoptimised_after
  new: return evidence.best_step

- name: a named best_metric is overruled
  file: run/interventions/save_best.py
  old: ' and self._stage.recipe.train.best_metric is None'
  new: ''

- name: a run goes back to a lost checkpoint
  file: run/ending/selector.py
  old: ' and candidates.has_checkpoint(self.overoptimisation.best_step)'
  new: ''

- name: the best step is saved without save_best
  file: run/interventions/catalog.py
  old: '"save_best": recipe.train.save_best'
  new: '"save_best": True'

- name: the check overrules a second reward
  file: run/ending/selector.py
  old: ' and overoptimisation.is_indirect'
  new: ''

- name: a check that did not run overrules the logs
  file: run/ending/selector.py
  old: ' and is_checked:'
  new: ':'

- name: the trained model is not saved before the check
  file: run/ending/finish.py
  old: "self._save_weights(saved.candidate)\n\n        evidence"
  new: "pass\n\n        evidence"

- name: the caller receives the last weights
  file: run/ending/finish.py
  old: self._candidates.load(saved.candidate)
  new: pass

- name: a skipped check is not in the verdict
  file: run/ending/finish.py
  old: sections.warnings += self._warnings
  new: pass

- name: a run that runs dry is not evaluated
  file: run/loop/stopping.py
  old: is_abrupt=had_steps_left
  new: is_abrupt=False

- name: the rate grows without a gradient
  file: run/interventions/kl_steering.py
  old: ' and evidence.has_gradient and'
  new: ' and'

- name: the rate grows until the last step
  file: run/interventions/kl_steering.py
  old: ' and is_growth_phase'
  new: ''

- name: old losses count as recent
  file: run/interventions/kl_steering.py
  old: del self._losses[1:]
  new: pass

- name: the steered factor is not applied
  file: run/interventions/kl_steering.py
  old: "previous_factor = self.rate_factor\n        self.rate_factor = self._controller.factor"
  new: previous_factor = self.rate_factor

- name: an offline rate grows without a cap
  file: run/interventions/kl_steering.py
  old: self._controller.factor < MAX_OFFLINE_FACTOR
  new: 'True'

- name: the rate falls only linearly with the loss
  file: run/interventions/kl_steering.py
  old: relative_loss**2
  new: relative_loss

- name: equal scores are a learning signal
  file: run/interventions/gatherer.py
  old: len(source.distinct_scores) > 1
  new: len(source.distinct_scores) > 0

- name: a run exceeds the user's own budget
  file: run/interventions/budget.py
  old: if is_strict(stage) or not is_pass_fail
  new: if not is_pass_fail

- name: a continuous reward counts as a verifier
  file: run/interventions/gatherer.py
  old: '[: MAX_VERIFIABLE_SCORES + 1]'
  new: '[:MAX_VERIFIABLE_SCORES]'
