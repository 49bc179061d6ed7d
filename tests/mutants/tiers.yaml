# The fast tier of each file with a defect: tests that import it, the nearest first, at most a minute of one core together.
algorithms/bco.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_losses.py
- tests/algorithms/test_preference_runs.py
- tests/algorithms/test_online_dpo.py
algorithms/dpo.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_losses.py
- tests/algorithms/test_preference_runs.py
- tests/algorithms/test_online_dpo.py
algorithms/shared/online/group_baseline.py:
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
algorithms/grpo.py:
- tests/algorithms/test_estimates.py
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
algorithms/kto.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_losses.py
- tests/algorithms/test_preference_runs.py
- tests/algorithms/test_online_dpo.py
algorithms/shared/offline/dpo_losses.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_losses.py
- tests/algorithms/test_preference_runs.py
- tests/algorithms/test_online_dpo.py
algorithms/shared/online/evaluation.py:
- tests/algorithms/test_evaluation.py
- tests/algorithms/test_online.py
algorithms/shared/online/sampling.py:
- tests/algorithms/test_policy.py
- tests/algorithms/test_evaluation.py
- tests/algorithms/test_online.py
- tests/algorithms/test_raft.py
- tests/algorithms/test_rft.py
- tests/algorithms/test_online_dpo.py
- tests/results/diagnostics/test_plateau.py
- tests/training/test_budget.py
algorithms/online_dpo.py:
- tests/algorithms/test_online_dpo.py
- tests/algorithms/test_online.py
algorithms/shared/online/policy_loss.py:
- tests/algorithms/test_policy.py
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
algorithms/ppo.py:
- tests/algorithms/test_policy.py
- tests/algorithms/test_estimates.py
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
algorithms/pretrain.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/end_to_end/test_train.py
algorithms/shared/likelihood.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/end_to_end/test_train.py
algorithms/settings/raft.py:
- tests/algorithms/test_raft.py
algorithms/raft.py:
- tests/algorithms/test_raft.py
- tests/algorithms/test_rft.py
- tests/rollout/test_rows.py
- tests/algorithms/test_online.py
algorithms/shared/offline/reference.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_losses.py
- tests/algorithms/test_preference_runs.py
- tests/algorithms/test_online_dpo.py
algorithms/reinforce.py:
- tests/algorithms/test_estimates.py
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
algorithms/shared/offline/responses.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_losses.py
- tests/algorithms/test_preference_runs.py
- tests/algorithms/test_online_dpo.py
algorithms/reward.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_reward_heads.py
algorithms/shared/offline/reward_data.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_reward_heads.py
algorithms/rft.py:
- tests/algorithms/test_raft.py
- tests/algorithms/test_rft.py
- tests/rollout/test_rows.py
- tests/algorithms/test_online.py
algorithms/rloo.py:
- tests/algorithms/test_estimates.py
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
algorithms/shared/online/rollout_source.py:
- tests/algorithms/test_rounds.py
- tests/algorithms/test_online.py
- tests/algorithms/test_raft.py
- tests/algorithms/test_rft.py
- tests/algorithms/test_online_dpo.py
- tests/results/diagnostics/test_plateau.py
- tests/training/test_budget.py
algorithms/sft.py:
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
- tests/end_to_end/test_train.py
algorithms/shared/online/reward_shaping.py:
- tests/algorithms/test_shaping.py
- tests/algorithms/test_estimates.py
- tests/algorithms/test_online.py
- tests/algorithms/test_raft.py
- tests/algorithms/test_rft.py
- tests/algorithms/test_online_dpo.py
- tests/results/diagnostics/test_plateau.py
- tests/training/test_budget.py
data/rendering/drafts.py:
- tests/data/rendering/test_templates.py
- tests/data/rendering/test_render.py
data/reading/hh.py:
- tests/data/test_hh.py
data/batching/pack.py:
- tests/data/test_pack.py
- tests/models/test_gradients.py
- tests/algorithms/test_golden.py
- tests/algorithms/test_laws.py
data/rendering/render.py:
- tests/data/rendering/test_render.py
- tests/data/rendering/test_templates.py
data/rendering/trees.py:
- tests/data/rendering/test_render.py
data/sources/decoding.py:
- tests/data/test_sources.py
- tests/data/test_sources_bytes.py
data/sources/limits.py:
- tests/data/test_sources.py
- tests/data/test_sources_bytes.py
- tests/data/test_text.py
results/diagnostics/rules/catalog.py:
- tests/run/monitoring/test_alarms.py
models/saving/save.py:
- tests/rollout/rewards/test_rewards.py
- tests/models/test_save.py
models/merge/verify.py:
- tests/models/merge/test_merge.py
- tests/models/merge/test_refusals.py
models/roles/networks.py:
- tests/models/test_roles.py
- tests/models/test_gradients.py
ops/kl.py:
- tests/ops/test_kl.py
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_online_dpo.py
ops/logit_chunks.py:
- tests/ops/test_logprobs.py
- tests/models/test_lm_head.py
ops/logprobs.py:
- tests/ops/test_logprobs.py
- tests/models/test_lm_head.py
- tests/algorithms/test_laws.py
- tests/models/test_gradients.py
ops/masked.py:
- tests/ops/test_masked.py
- tests/ops/test_policy.py
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_golden.py
ops/rounding.py:
- tests/training/test_optim.py
- tests/models/test_rounding.py
ops/policy.py:
- tests/ops/test_policy.py
- tests/algorithms/test_online.py
ops/preference.py:
- tests/ops/test_preference.py
- tests/algorithms/test_golden.py
- tests/algorithms/test_losses.py
- tests/algorithms/test_online_dpo.py
- tests/algorithms/test_preference_runs.py
ops/returns.py:
- tests/ops/test_returns.py
- tests/algorithms/test_online.py
- tests/algorithms/test_laws.py
ops/sampling.py:
- tests/ops/test_sampling.py
- tests/rollout/test_store.py
- tests/rollout/engines/test_native.py
ops/scores.py:
- tests/ops/test_scores.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_golden.py
- tests/algorithms/test_reward_heads.py
rollout/sampling/model_decoder.py:
- tests/rollout/sampling/test_continuous.py
- tests/rollout/engines/test_native.py
- tests/rollout/sampling/test_layers.py
- tests/rollout/sampling/test_matmuls.py
- tests/rollout/sampling/test_stop_strings.py
- tests/rollout/engines/test_hf_generate.py
rollout/sampling/responses.py:
- tests/rollout/engines/test_hf_generate.py
- tests/rollout/sampling/test_continuous.py
- tests/rollout/engines/test_native.py
- tests/rollout/sampling/test_layers.py
- tests/rollout/sampling/test_matmuls.py
- tests/rollout/sampling/test_stop_strings.py
rollout/buffer.py:
- tests/rollout/test_collect.py
- tests/algorithms/test_online.py
- tests/rollout/engines/test_native.py
- tests/algorithms/test_raft.py
rollout/collect.py:
- tests/rollout/test_collect.py
- tests/algorithms/test_online.py
- tests/rollout/engines/test_native.py
- tests/algorithms/test_raft.py
rollout/measure.py:
- tests/rollout/test_collect.py
- tests/algorithms/test_online.py
- tests/rollout/engines/test_native.py
- tests/algorithms/test_raft.py
rollout/sampling/layers.py:
- tests/rollout/engines/test_native.py
- tests/rollout/sampling/test_layers.py
- tests/rollout/sampling/test_matmuls.py
- tests/rollout/sampling/test_stop_strings.py
- tests/rollout/engines/test_hf_generate.py
rollout/engines/hf_generate.py:
- tests/rollout/engines/test_hf_generate.py
rollout/sampling/draws.py:
- tests/ops/test_sampling.py
- tests/rollout/engines/test_native.py
- tests/rollout/sampling/test_layers.py
- tests/rollout/sampling/test_static_steps.py
rollout/engines/native.py:
- tests/rollout/sampling/test_continuous.py
- tests/rollout/engines/test_native.py
- tests/rollout/sampling/test_layers.py
- tests/rollout/sampling/test_matmuls.py
- tests/rollout/sampling/test_stop_strings.py
- tests/rollout/engines/test_hf_generate.py
rollout/sampling/loop.py:
- tests/rollout/sampling/test_continuous.py
- tests/rollout/engines/test_native.py
- tests/rollout/sampling/test_layers.py
- tests/rollout/sampling/test_matmuls.py
- tests/rollout/sampling/test_stop_strings.py
- tests/rollout/engines/test_hf_generate.py
ops/onednn.py:
- tests/rollout/sampling/test_matmuls.py
- tests/rollout/engines/test_native.py
- tests/rollout/sampling/test_layers.py
- tests/rollout/sampling/test_stop_strings.py
- tests/rollout/engines/test_hf_generate.py
rollout/sampling/slot_decoder.py:
- tests/rollout/sampling/test_continuous.py
- tests/rollout/engines/test_native.py
- tests/rollout/sampling/test_layers.py
- tests/rollout/sampling/test_matmuls.py
- tests/rollout/sampling/test_stop_strings.py
- tests/rollout/engines/test_hf_generate.py
rollout/rewards/validate.py:
- tests/rollout/rewards/test_functions.py
- tests/rollout/rewards/test_rules.py
- tests/rollout/rewards/test_remote.py
rollout/rows.py:
- tests/rollout/test_store.py
- tests/rollout/test_rows.py
- tests/results/diagnostics/test_diversity.py
- tests/rollout/test_filters.py
- tests/algorithms/test_raft.py
rollout/filters.py:
- tests/rollout/test_store.py
- tests/rollout/test_rows.py
- tests/results/diagnostics/test_diversity.py
- tests/rollout/test_filters.py
- tests/algorithms/test_raft.py
rollout/select.py:
- tests/algorithms/test_raft.py
- tests/algorithms/test_rft.py
- tests/rollout/test_rows.py
- tests/algorithms/test_online.py
rollout/settings.py:
- tests/rollout/test_settings.py
- tests/rollout/engines/test_native.py
- tests/algorithms/test_online.py
- tests/rollout/rewards/test_settings.py
rollout/sampling/stop_strings.py:
- tests/rollout/sampling/test_stop_strings.py
- tests/rollout/engines/test_native.py
rollout/store.py:
- tests/rollout/test_store.py
- tests/rollout/test_rows.py
- tests/results/diagnostics/test_diversity.py
- tests/rollout/test_filters.py
- tests/algorithms/test_raft.py
rollout/engines/teacher.py:
- tests/rollout/engines/test_teacher.py
- tests/algorithms/test_raft.py
results/diagnostics/diversity.py:
- tests/rollout/test_store.py
- tests/rollout/test_rows.py
- tests/results/diagnostics/test_diversity.py
- tests/rollout/test_filters.py
- tests/algorithms/test_raft.py
training/checkpoint.py:
- tests/training/test_checkpoint.py
- tests/results/diagnostics/test_plateau.py
training/checkpointer.py:
- tests/training/test_checkpoint.py
- tests/results/diagnostics/test_plateau.py
training/loop.py:
- tests/training/test_loop.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_golden.py
- tests/algorithms/test_online.py
- tests/training/test_loss_scale.py
- tests/training/test_memory.py
- tests/training/test_budget.py
- tests/models/test_roles.py
training/gradient.py:
- tests/training/test_loop.py
- tests/algorithms/test_laws.py
- tests/algorithms/test_golden.py
- tests/algorithms/test_online.py
- tests/training/test_loss_scale.py
- tests/training/test_memory.py
- tests/training/test_budget.py
- tests/models/test_roles.py
training/optim.py:
- tests/training/test_optim.py
- tests/training/test_loss_scale.py
- tests/training/test_checkpoint.py
training/early_stopping.py:
- tests/training/test_optim.py
- tests/training/test_loss_scale.py
- tests/training/test_checkpoint.py
- tests/algorithms/test_online.py
training/loss_scale.py:
- tests/training/test_optim.py
- tests/training/test_loss_scale.py
- tests/training/test_checkpoint.py
- tests/algorithms/test_online.py
training/optimizers.py:
- tests/training/test_optim.py
- tests/training/test_loss_scale.py
- tests/training/test_checkpoint.py
- tests/algorithms/test_online.py
results/diagnostics/damage.py:
- tests/results/diagnostics/test_damage.py
results/diagnostics/defects.py:
- tests/results/diagnostics/test_defects.py
- tests/run/interventions/test_reward_terms.py
results/diagnostics/selection.py:
- tests/results/diagnostics/test_selection.py
results/diagnostics/outcome.py:
- tests/results/diagnostics/test_agreement.py
results/diagnostics/overoptimisation.py:
- tests/results/diagnostics/test_overoptimisation.py
run/interventions/penalty.py:
- tests/run/interventions/test_reward_terms.py
run/interventions/kl_steering.py:
- tests/run/interventions/test_steering.py
run/interventions/gatherer.py:
- tests/run/interventions/test_steering.py
run/interventions/budget.py:
- tests/run/interventions/test_budget.py
- tests/run/interventions/test_steering.py
run/interventions/catalog.py:
- tests/run/interventions/test_catalog.py
run/interventions/save_best.py:
- tests/run/ending/test_selector.py
run/ending/selector.py:
- tests/run/ending/test_selector.py
- tests/end_to_end/test_selection.py
run/ending/judging.py:
- tests/end_to_end/test_selection.py
run/loop/stopping.py:
- tests/run/loop/test_stopping.py
- tests/end_to_end/test_generic_recipes.py
run/monitoring/probe.py:
- tests/run/monitoring/test_probe_size.py
run/ending/finish.py:
- tests/end_to_end/test_selection.py
- tests/end_to_end/test_overoptimisation.py
training/recovery.py:
- tests/training/test_budget.py
- tests/devices/test_memory_cap.py
