"""The former names of functions, classes and constants that were renamed within their module."""

ALIASES: dict[str, str] = {
    "run.monitoring.probe": "OFFLINE_PROBE_SIZE=PROBE_SIZE",
    "algorithms.shared.online.components": "open_round_sampler=open_policy_sampler",
    "_compat.metrics": "per_prompt=sum_by_prompt",
    "_compat.settings": "as_formerly=to_former_names renamed=rename_section renamed_throughout=rename_recursively",
    "algorithms": "settings_of=get_settings_class",
    "algorithms.bco": "labelled=bco_term",
    "algorithms.cpo": "pairwise=cpo_term",
    "algorithms.dpo": "rewards=transformed_log_ratios",
    "algorithms.kto": "labelled=kto_term",
    "algorithms.online_dpo": "pair=select_pair",
    "algorithms.orpo": "MEAN=LENGTH_NORMALIZED ratio=odds_ratio_term",
    "algorithms.reward": (
        "Compared=PairScores labelwise=binary_term listwise=listwise_term pairwise=pairwise_term "
        "pointwise=regression_term zero_mean=centring_term"
    ),
    "algorithms.rft": "STEP=THRESHOLD_MARGIN thresholds=compute_thresholds",
    "algorithms.settings.dpo": "PLAIN=LOSSES_WITHOUT_REQUIREMENTS",
    "algorithms.settings.online_dpo": "Way=PairStrategy",
    "algorithms.shared.context": "SLOW_RATE=MIN_LORA_LEARNING_RATE Stage=RunContext",
    "algorithms.shared.offline.dpo_losses": (
        "MIXED=AUXILIARY_LOSSES Prepared=PrepareStatistics settings_of=get_loss_settings"
    ),
    "algorithms.shared.offline.reference": (
        "CACHED_FROM=MIN_CACHED_FLOPS MovingSource=ReferenceSyncSource SHARD=SHARD_SIZE"
    ),
    "algorithms.shared.offline.responses": "PLAIN=SUM_OVER_TOKENS",
    "algorithms.shared.online.group_baseline": "kept=compute_keep_mask",
    "algorithms.shared.online.reward_shaping": "Shaped=ShapedRewards Unshaped=NoKLSettings dense=pad_responses",
    "algorithms.shared.online.rollout_source": (
        "EMPTY_ROUNDS=MAX_EMPTY_ROUNDS Estimate=RoundTargets measured=compute_rollout_metrics"
    ),
    "algorithms.shared.online.sampling": (
        "collecting=build_collector learned_from=loss_inputs sampler_of=open_policy_sampler "
        "screen_of=open_response_filter the_reward=open_main_reward watched=open_eval_rewards"
    ),
    "algorithms.simpo": "MEAN=LENGTH_NORMALIZED pairwise=simpo_term",
    "inference.chat.columns": "NARROWEST=MIN_TERMINAL_WIDTH",
    "inference.chat.session": "Answer=ChatResponse Speaker=ChatSession open_score=load_scorer",
    "apps.cli.docs": "title=read_title",
    "apps.cli.output": "indented=format_settings kind_lines=format_data_kind",
    "apps.cli.verbs": "prove=selftest",
    "config.files": "MOST_VALUES=MAX_YAML_VALUES shipped=list_builtin_files",
    "config.names": "known_as=suggest_equivalent_key",
    "config.resolve": (
        "differing=find_changed_keys located=format_location meaning=normalise_settings "
        "means_the_same=is_equivalent_recipe without_added=drop_added_defaults"
    ),
    "config.schema": "ENOUGH_STEPS=TARGET_AUTO_STEPS EightBit=EightBitOptimizer MOST_EPOCHS=MAX_AUTO_EPOCHS",
    "apps.conformance.bias": (
        "DEEPER=TWO_TOKEN_DESCRIPTION ONE=ONE_TOKEN_TASK OWN=GROUP_MEAN_DESCRIPTION PRICE=KL_COEF UNEVEN=REWARD_SCALES "
        "WIDE=Z_SCORE"
    ),
    "apps.conformance.case": "Found=CaseOutcome Outcome=CaseOutcome",
    "apps.conformance.converge": "row=evaluate_case",
    "apps.conformance.invariance": "ALL=INVARIANCE_CASES Layouts=InvarianceCase apart=max_relative_error",
    "apps.conformance.optimum": "apart_bco=bco least=find_minimum root=find_root tilted=kl_regularised_optimum",
    "apps.conformance.pairs": (
        "BOUTS=COMPARISONS_PER_PAIR SHARES=WIN_RATES Wanted=Optimum complete=bradley_terry_distance "
        "good_or_bad=binary_score_error log_odds=log_odds_distance log_ratios=log_ratio_distance "
        "of_two=select_compared scores=pairwise_score_error shares_apart=binary_kl whole=probability_distance"
    ),
    "apps.conformance.policies": (
        "apart_from_best_of=best_of_distance apart_from_top=top_percentile_distance top_share=uniform_over_top"
    ),
    "apps.conformance.selftest": (
        "cells=format_cells chosen=select_cases names=list_cases one=run_case prove=run_selftest"
    ),
    "apps.conformance.staged": "MOVED=PERTURBATION_STD Staged=AssembledRun staged=assemble_run",
    "apps.conformance.tasks": "SPREAD=INIT_STD",
    "data.answers": "Answers=RowResponses read_answers=read_responses",
    "data.cache": "read_sealed=read_with_checksum write_sealed=write_with_checksum",
    "data.convert": "sources_of=get_source_types targets_of=get_target_types unusable=find_drop_reason",
    "data.filters": (
        "COMMON_GRAM=MAX_NGRAM_PROMPTS FIRST=NUM_DETECTION_ROWS Fault=RecordFilter GRAM=NGRAM_SIZE "
        "SAMPLE=NUM_PROBE_RECORDS SHORTEST_GRAM=MIN_NGRAM_SIZE duplicates=find_duplicates held_kind=detect_record_type "
        "parts=get_record_texts refuse_unlearnable=check_trainable responses=get_responses turn_texts=get_turn_texts "
        "unlearnable=find_training_problem words=split_words"
    ),
    "data.formats": (
        "ANSWERED=RATED_RESPONSES ANSWERS=RANKING_RESPONSES ASKED=CHOICE_PROMPTS BESIDES=PROMPT_EXTRAS "
        "KNOWN=KNOWN_FIELDS LISTS=LIST_FIELDS RANKED=RANKING_PROMPTS REFUSED=UNSUPPORTED_LMFLOW_TYPES "
        "SIDES=RESPONSE_COLUMNS TALKS=CONVERSATION_FIELDS TURNS=TEXT_OR_TURN_FIELDS best_fit=match_format "
        "demonstration=make_demonstration_parser first=find_field is_answered=has_text_response "
        "is_open=awaits_response missing_field=find_null_field pair=make_pair_parser plain_name=to_snake_case "
        "ranked_answers=read_ranked_responses several=make_multi_response_parser sides=find_response_columns "
        "tidied=normalise_columns tidy=normalise_fields undecided=build_missing_verdict_error "
        "unknown=build_unknown_format_error"
    ),
    "data.formats.attributes": "ANSWERED=RATED_RESPONSES attributes_of=read_attributes",
    "data.formats.base": (
        "ALPACA=ALPACA_EXTRAS BESIDES=PROMPT_EXTRAS first=find_field number=parse_number string=read_string "
        "strings=read_strings truth=parse_boolean_label wrong=build_type_error"
    ),
    "data.formats.choices": (
        "ASKED=CHOICE_PROMPTS SIDES=RESPONSE_COLUMNS SIGNED=SIGNED_VERDICTS sides=find_response_columns"
    ),
    "data.formats.demonstrations": (
        "alpaca_prompt=read_alpaca_prompt demonstration=make_demonstration_parser is_answered=has_text_response "
        "several=make_multi_response_parser"
    ),
    "data.formats.preferences": (
        "ANSWERS=RANKING_RESPONSES RANKED=RANKING_PROMPTS is_open=awaits_response pair=make_pair_parser "
        "ranked_answers=read_ranked_responses"
    ),
    "data.formats.threads": "neighbours=join_consecutive_rows trees=flatten_message_trees",
    "data.formats.tidy": (
        "LISTS=LIST_FIELDS TALKS=CONVERSATION_FIELDS TURNS=TEXT_OR_TURN_FIELDS plain_name=to_snake_case "
        "tidied=normalise_columns"
    ),
    "data.formats.transcripts": "style_of=detect_turn_marker",
    "data.formats.turns": (
        "LEARNED=WEIGHT_FIELDS UNLEARNED=UNTRAINED_RESPONSE answer_turns=read_response_turns "
        "conversation=read_messages plain_answer=get_response_text"
    ),
    "data.hh": "transcript=format_transcript",
    "data.near_duplicates": "BUCKETS=BUCKET_BITS SHINGLE=SHINGLE_SIZE words=split_words",
    "data.pack": (
        "PADDED_TOGETHER=PADDING_BATCH_SIZE by_response=split_by_response one_response_each=split_responses "
        "spread=scatter_to_mask step_groups=group_step_items text_pieces=split_texts"
    ),
    "data.prefixes": "LEAST_SAVED=MIN_SHARED_FRACTION prompt_places=compute_prompt_positions",
    "data.prepare": (
        "Source=PublishedSource building=build_folder digests=compute_digests finished=read_finished_manifest "
        "once=run_once outputs=count_output_rows refuse_strangers=check_output_folder sweep=remove_leftovers "
        "text_files=find_text_files"
    ),
    "data.prepare.arithmetic": "problems=generate_problems",
    "data.prepare.folder": (
        "building=build_folder digests=compute_digests finished=read_finished_manifest once=run_once "
        "outputs=count_output_rows refuse_strangers=check_output_folder sweep=remove_leftovers"
    ),
    "data.prepare.kind": "Source=PublishedSource",
    "data.prepare.parsers": (
        "demonstration=parse_demonstration mathematics=parse_math_problem pair=parse_pair "
        "paired_answers=parse_paired_answers review=parse_review"
    ),
    "data.prepare.rows": "Outputs=OutputFiles writing=open_outputs",
    "data.prepare.sets": "parts_by_name=get_splits_by_name",
    "data.prepare.stack_exchange.authors": "name_authors=write_authors",
    "data.prepare.stack_exchange.dump": "Stretch=ByteRange stretches=split_into_ranges",
    "data.prepare.stack_exchange.processes": "processes=open_workers",
    "data.prepare.stack_exchange.questions": "demonstrations=select_demonstrations",
    "data.prepare.stack_exchange.resolve": "union=find_components",
    "data.prepare.stack_exchange.run": "ALONE_BYTES=MAX_SINGLE_PROCESS_BYTES",
    "data.prepare.stack_exchange.scatter": (
        "author_of=read_author licence_of=read_licence part_of=assign_partitions place_of=make_global_id"
    ),
    "data.prepare.walks": "graph_of=get_graph text_of=format_walk walk_of=parse_walk",
    "data.records": "renamed=rename_columns statement=summarise_counts",
    "data.rendering.jinja": (
        "TurnFormat=TurnDelimiters arguments_of=find_template_arguments named_template=build_jinja_template"
    ),
    "data.rendering.pieces": "AT_ONCE=TOKENIZER_BATCH_SIZE",
    "data.rendering.templates": "Named=NamedTemplate said=render_turn",
    "data.rendering.tokenize": (
        "CACHED_FROM=MIN_CACHED_CHARACTERS PARALLEL_FROM=MIN_PARALLEL_RECORDS cores=count_cores trees=tokenize_records"
    ),
    "data.row_parser": "renamed=rename_columns",
    "data.sources": (
        "at_revision=pin_revision container_of=open_container format_of=get_format_suffix is_saved=is_saved_dataset "
        "labels_at=pin_labels reader_of=detect_reader revision_of=get_revision revision_of_labels=get_labels_revision "
        "revision_on_hub=get_hub_revision without_nul=remove_nul"
    ),
    "data.sources.code_pages": "code_page=detect_code_page",
    "data.sources.containers": "Opened=OpenMembers container_of=open_container",
    "data.sources.files": (
        "format_of=get_format_suffix nearest=find_similar_name reading=translate_read_errors unpacked=decompress"
    ),
    "data.sources.hub": "how_to_access=get_access_hint is_saved=is_saved_dataset revision_on_hub=get_hub_revision",
    "data.sources.labels": (
        "Task=TaskLocation comparisons=iter_pairs demonstrations=iter_written_responses labels_at=pin_labels "
        "revision_of_labels=get_labels_revision"
    ),
    "data.sources.readers": "Reader=FileReader reader_of=detect_reader",
    "data.sources.rows": "LARGEST_ROW=MAX_ROW_CHARACTERS refuse_huge=check_row_size",
    "data.sources.splits": "split_named=detect_split",
    "data.sources.text_rows": "decoded_lines=decode_lines without_nul=remove_nul",
    "data.sources.write": "ROWS_IN_GROUP=ROWS_PER_GROUP",
    "data.splits": "fold_of=assign_fold split_of=assign_split",
    "data.stats.measure": "kind_of=get_kind_name lengths_of=summarise_lengths",
    "data.stats.rows": (
        "Drawing=ExampleRecord Run=DisplayedText draw=build_examples pieces=decode_pieces visible=escape_invisible"
    ),
    "data.stats.show": "Section=TextSection page=render_page sections=build_sections",
    "data.text": "text_files=find_text_files",
    "demo.chat": "MEASURED=METRIC_LABELS SHOWN=NUM_EXAMPLES TRAINED=FINAL_RUN",
    "demo.gold": "ROOM=MAX_STATEMENTS",
    "utils.devices": "fast_at_bf16=has_fast_bf16",
    "results.diagnostics.comparison": "Change=PromptChange Comparison=RunComparison",
    "results.diagnostics.damage": "Finding=DefectFinding",
    "results.diagnostics.diversity": (
        "Growth=PhraseGrowth LONGEST_PHRASE=MAX_PHRASE_WORDS SEGMENT=SEGMENT_WORDS grams=iter_ngrams "
        "grown_phrase=find_growing_phrase variety=measure_diversity"
    ),
    "results.diagnostics.heldout": "estimate_mean=estimate_effect",
    "results.diagnostics.meanings": "meaning_of=get_meaning",
    "results.diagnostics.numbers": "places_for=choose_decimals",
    "results.diagnostics.plateau": "level=mean_with_margin",
    "results.diagnostics.ranking": (
        "KL_BELIEVED=MAX_TRUSTED_KL KL_PER_TOKEN=MAX_TRUSTED_KL_PER_TOKEN RULE=HIGHLIGHT_RULE better=get_direction "
        "doubt=find_doubt leader=select_best_run scores_of=list_score_metrics"
    ),
    "results.diagnostics.rules.catalog": (
        "BEGINNING=NUM_BASELINE_VALUES JUMP=MAX_SCORE_JUMP LAST=PREVIOUS_PREFIX mismatch_rule=build_mismatch_rule"
    ),
    "results.diagnostics.rules.collapse": "MAX_KL=MAX_TRUSTED_KL MAX_KL_PER_TOKEN=MAX_TRUSTED_KL_PER_TOKEN",
    "results.diagnostics.rules.phrases": "FACTOR=MIN_GROWTH_FACTOR SHARE=MIN_SHARE phrase_rule=build_phrase_rule",
    "results.diagnostics.runs": "folder_of=find_results_folder",
    "results.diagnostics.strengths": "strengths=fit_bradley_terry strengths_of=estimate_strengths",
    "evaluation.crossval": "INNER_SHARE=VALIDATION_FRACTION verdict=describe_verdict",
    "evaluation.data": "held_out=load_held_out",
    "evaluation.evaluate": "Before=ReferenceResults RESERVED=RESERVED_NAMES finished_run=open_finished_run",
    "rollout.pairwise_judge": (
        "LONGEST=REPLY_TOKENS UNREADABLE=MAX_MISSING_VERDICTS Verdict=ContestResult read=read_verdict"
    ),
    "evaluation.judged": "agreement=measure_judge_accuracy judged=judge_against_reference",
    "evaluation.opening": (
        "LENGTH=NO_LENGTH_LIMIT began_from=get_starting_model beginning_of=find_common_starting_model "
        "finished_run=open_finished_run"
    ),
    "evaluation.preferred": "preferred=measure_implicit_accuracy",
    "evaluation.responses": (
        "Answers=SampledRun Plan=EvaluationPlan Run=EvaluatedRun answer=sample_responses best_of=sample_best_of "
        "kl_of_best=compute_best_of_kl measured=measure_responses same_tokens=have_same_vocabulary"
    ),
    "evaluation.reward_quality": (
        "Judged=ScoredPairs bin_of=assign_confidence_bins chance_error=simulate_calibration_error judge=score_pairs "
        "middle_ranks=compute_mean_ranks places_of=compute_dense_ranks reliability=build_reliability_curve"
    ),
    "evaluation.show": "OF_REWARD=REWARD_PREFIX",
    "evaluation.tasks": "SHARES=FRACTION_METRICS",
    "inference.export.families": "family_of=get_family rotary_factors=compute_rope_factors settings_of=build_metadata",
    "inference.export.llama_cpp": "ANSWER=REQUEST_TIMEOUT START=STARTUP_TIMEOUT serving=run_server",
    "inference.export.ollama": "go_template=build_go_template modelfile=build_modelfile",
    "inference.export.run": "HOME=DEFAULT_DIRECTORY",
    "inference.export.verify": (
        "ANSWER=RESPONSE_LENGTH Answer=Continuation ODD=EDGE_CASE_TEXT PROMPT=PROMPT_LENGTH STORED=EQUIVALENT_DTYPES"
    ),
    "inference.export.vocabulary": (
        "SPLITS=PRE_TOKENIZERS WHOLE_WORDS=IGNORE_MERGES_NAMES vocabulary_of=convert_tokenizer"
    ),
    "utils.files": "cache_folder=get_cache_folder",
    "apps.inspection": "richest=detect_record_kind shipped=list_builtin_files",
    "apps.inspection.plans": "renderer_of=load_renderer",
    "apps.inspection.records": "richest=detect_record_kind",
    "apps.inspection.tokenizer": "renderer_of=load_renderer",
    "run.memory.gpu": "OF_CUDA=CUDA_OVERHEAD_BYTES",
    "run.memory.meta": (
        "KNOWN=BUNDLED_CONFIGS meta_base=build_meta_base shape_of=find_bundled_config "
        "shipped_shapes=list_bundled_configs"
    ),
    "run.memory.plan": (
        "FILLED=MAX_MEMORY_FRACTION LARGEST_PASS=MAX_PASS_TOKENS Trial=SettingTrial meta_base=build_meta_base "
        "shipped_shapes=list_bundled_configs"
    ),
    "run.memory.show": (
        "HOLES_FROM=MIN_REPORTED_FRAGMENTATION RULE_FROM=RULE_OF_THUMB_MIN_PARAMETERS sections=build_sections "
        "size=format_bytes"
    ),
    "run.memory.sizes": "GLIBC_HOLES=GLIBC_FRAGMENTATION available=read_available_memory parts=measure_roles",
    "run.memory.texts": "MEASURED=MAX_MEASURED_RECORDS cost=count_batch_tokens run_texts=tokenize_sample",
    "run.memory.tree": "lines=iter_tree_lines tree=build_tree",
    "apps.migration": "Given=SourceConfig",
    "apps.migration.adapters": "FORMS=VARIANT_RULES LEARNS_WITH_DROPOUT=ALGORITHMS_WITH_DROPOUT",
    "apps.migration.arguments": "batch_of=take_batch_size packed=note_packing",
    "apps.migration.arguments_keys": "OTHERS=UNSUPPORTED UNSAID=IGNORED",
    "apps.migration.axolotl_keys": "LEFT=SKIP_REASONS OTHERS=UNSUPPORTED QUIET=IGNORED",
    "apps.migration.dataset_info": "ABOVE=MAX_PARENT_FOLDERS source_of=find_source",
    "apps.migration.draft": (
        "Draft=RecipeDraft LONGEST=MAX_VALUE_LENGTH NOTHING=EMPTY_VALUES Rule=Conversion header=format_header "
        "modules=convert_target_modules one_range=convert_layer_range unsaid=ignore_keys words=split_list"
    ),
    "apps.migration.llama_factory_keys": "LEFT=SKIP_REASONS OTHERS=UNSUPPORTED QUIET=IGNORED",
    "apps.migration.recognise": "GIVE=WRONG_FILE_HINT MARKS=TYPICAL_SETTINGS",
    "apps.migration.sources": "Source=DataSource",
    "apps.migration.trl_keys": "LEFT=SKIP_REASONS MOVING=REFERENCE_SYNC_KEYS",
    "apps.migration.trl_online": "PROMPT=DEFAULT_PROMPT_LENGTH",
    "apps.migration.trlx_keys": "INSTEAD=UNSUPPORTED_METHODS LEFT=SKIP_REASONS",
    "models.fast.attention": (
        "cache_argument=get_cache_argument forest_arguments=build_attention_arguments using=use_implementation"
    ),
    "models.fast.forest": "Segment=RowSegment",
    "models.fast.gpu_attention": (
        "GRAPHS=MAX_GRAPHS LEAST_WIDTH=MIN_HEAD_DIM SIZES=KERNEL_OPTIONS block_mask=build_block_mask "
        "flash_function=load_flash_function kernel_options=find_kernel_options"
    ),
    "models.fast.kernels": (
        "OURS=CPU_KERNELS TORCH=GPU_KERNELS code_of=get_forward_code installed=use_kernels "
        "takes_rotary=supports_rotary_kernel turned=apply_rotary written=unwrap_forward"
    ),
    "models.heads": "labels_of=build_label_config trunk_width=get_hidden_size",
    "models.lm_head": (
        "LogitForm=LogitTransform readout=build_readout sampling_head=use_sampling_head tensors_of=unpack_support"
    ),
    "models.loading.folders": "base_of=find_base base_origin=find_base_origin",
    "models.loading.gguf_import": "SAY_AFTER=ANNOUNCE_AFTER converted=convert_gguf",
    "models.loading.load": (
        "Place=ShardTarget base_of=find_base base_origin=find_base_origin named_base=locate_base "
        "start_of=find_start_adapter tokenizer_for=load_recipe_tokenizer"
    ),
    "models.loading.location": "named_base=locate_base",
    "models.loading.pretrained": "NO_CODE=REMOTE_CODE_HINT brings_code=needs_remote_code no_model=make_load_error",
    "models.loading.quantize": (
        "bits_and_bytes=build_bnb_config compute_in=set_compute_dtype refuse_stored=require_same_quantisation "
        "stored=get_stored_quantisation"
    ),
    "models.loading.weights_hash": "weights_folder=find_weights_folder",
    "models.lora.adapters": (
        "adapter_parameters=get_adapter_parameters decoder_layers=find_decoder_layers saved_score=read_adapter_score "
        "saved_settings=read_adapter_settings saved_weights=read_adapter_weights taken_off=remove_untrained_adapter "
        "targets=find_target_modules train_also=find_modules_to_save"
    ),
    "models.lora.plain_peft": "plain_peft=hide_bitsandbytes",
    "models.lora.rounding": "rounded=round_weights",
    "models.lora.targets": (
        "decoder_layers=find_decoder_layers targets=find_target_modules train_also=find_modules_to_save"
    ),
    "models.merge.layout": "skeleton=build_meta_model",
    "models.merge.run": "Source=MergeSource",
    "models.merge.source": "Source=MergeSource",
    "models.merge.verify": (
        "LARGEST=MAX_TO_MEAN_RATIO LENGTH=MAX_TEXT_LENGTH adapted=load_with_adapters answers=compute_outputs "
        "difference=measure_difference share_kept=measure_effect_kept texts=read_test_texts"
    ),
    "models.merge.weights": "Dequantised=DequantisedWeights Stored=StoredWeights",
    "models.merge.whole": "whole_policy=get_merged_folder",
    "models.offload": (
        "SMALLEST=MIN_OFFLOAD_BYTES offloaded=offload_saved_tensors offloaded_but=offload_except_shapes "
        "shapes_of=collect_weight_shapes"
    ),
    "models.precision": (
        "WIDE=MIN_AMX_HIDDEN_SIZE autocast_of=choose_autocast_dtype dtype_of=choose_dtype fast_at_bf16=has_fast_bf16 "
        "matmul_precision_of=choose_matmul_precision multiplying=use_matmul_precision "
        "training_notes=describe_precision_risks"
    ),
    "models.roles.role_layout": "Forms=RoleLayout causal=unwrap_peft",
    "models.saving.reward_tokenizer": "as_trained=restore_training_tokenizer for_classifier=configure_for_classifier",
    "ops.half_precision": (
        "add_product=add_matmul gives_wide=supports_fp32_output product=matmul_fp32 wide=at_least_fp32"
    ),
    "ops.kl": "absolute=abs_k1",
    "ops.logprobs": "ON_GPU=GPU_CHUNK_FACTOR rows_at_once=rows_per_chunk",
    "ops.onednn": "SMALLEST=MIN_WEIGHT_ELEMENTS reordered=prepack_weight",
    "ops.returns": "group_centred=group_advantages",
    "ops.rounding": "CUT=DROPPED_BITS round_at_random=stochastic_round",
    "ops.sampling": "BLOCK=BLOCK_SIZE CANDIDATES=TOP_P_CANDIDATES",
    "ops.scores": "centring=centring_loss",
    "apps.pipeline.processes": "Do=StageRunner POLL=POLL_SECONDS Processes=WorkerPool needs=find_dependencies",
    "apps.pipeline.spec": "Stage=PipelineStage VERBS=COMMANDS",
    "apps.pipeline.steps": "VERBS=STAGE_RESOLVERS isolated=isolate_stage page=get_report_path",
    "results.report.charts": (
        "curves=plot_curves frontier=plot_frontier intervals=plot_intervals overoptimisation=plot_overoptimisation "
        "panels=group_metrics reliability=plot_reliability thin=downsample waterfall=plot_changes"
    ),
    "results.report.ending": (
        "CUT=MAX_RESPONSE_CHARACTERS ending=format_run_summary evaluated=format_evaluation_summary"
    ),
    "results.report.headline": "facts_line=list_facts remarks=collect_warnings terms=build_glossary",
    "results.report.page": "setting=format_setting",
    "results.report.samples": "bare=strip_template_markup",
    "results.report.table": "tables=build_comparison_tables",
    "results.report.views": (
        "alarms=group_alarms alone_view=standalone_view gauge=check_overoptimisation "
        "setups=group_by_evaluation_settings"
    ),
    "rollout.collect": "CHECKED=SPOT_CHECK_EVERY drawn_from=support_of joined=concatenate trees_of=group_by_prompt",
    "rollout.endpoint": "AT_ONCE=DEFAULT_CONCURRENCY KEY=KEY_VARIABLE",
    "rollout.engines.fused_layers": "LeanLayer=FusedDecoderLayer is_lean=is_fusible lean=fuse_for_decoding",
    "rollout.engines.kv_cache": (
        "decoding_cache=create_decoding_cache newest=get_key_span survivors=order_remaining_rows"
    ),
    "rollout.engines.logits": (
        "Response=SampledTokens cuts=is_truncated ended=truncate_at_stop ends_of=add_model_end_tokens "
        "limits=response_limits response_limits=sample_length_limits rollout=build_rollout shaped=process_logits"
    ),
    "rollout.engines.packed_linear": (
        "FEW=FEW_ROWS MOST_BYTES=MAX_BYTES MOST_ROWS=MAX_ROWS Product=Matmul packed=prepack_linears "
        "product=build_packed_matmul replaced=replace_forwards unpacked=build_plain_matmul "
        "weights_of=merge_lora_weights"
    ),
    "rollout.engines.stop_strings": "stop_length=find_stop_length text_before=decode_until_stop",
    "rollout.engines.vllm": "HOTTEST=MAX_TEMPERATURE merged_weights=merge_policy_weights",
    "rollout.filters": (
        "Opened=LoadedRule Screen=ResponseFilter ScreenSettings=FilterSettings open_judge=open_discard_rules "
        "open_screen=open_filter rewritten=replace_response share_empty=check_empty_prompts"
    ),
    "rollout.rewards.calls": "results=call_all",
    "rollout.rewards.classifier": "ROWS=DEFAULT_BATCH_SIZE",
    "rollout.rewards.functions": (
        "Asked=RewardInputs FunctionJudge=FunctionScorer Judge=TextScorer RuleJudge=RuleScorer"
    ),
    "rollout.rewards.http": "UrlJudge=HttpScorer",
    "rollout.rewards.reward_model": (
        "BUDGET=MAX_BATCH_TOKENS Judgeable=PromptAndResponse computing=autocast_for distinct=make_names_unique"
    ),
    "rollout.rewards.rules": (
        "arguments_of=get_rule_arguments bound=bind_rule_arguments columns_of=get_rule_columns "
        "final_number=extract_final_number"
    ),
    "rollout.rewards.settings": "source_of=parse_source",
    "rollout.rewards.signatures": "adapted=adapt_signature",
    "rollout.rewards.validate": (
        "TELLING=MIN_CONSTANT_SAMPLES listed=require_one_per_sample number=require_finite sample=quote_sample "
        "scores_from=parse_scores spread=spans_to_token_rewards token_ends=find_token_ends"
    ),
    "rollout.rows": (
        "discard_rates=compute_discard_rates numbers_of=count_samples_per_prompt prompt_rows=build_prompt_rows "
        "rollouts_of=rows_to_rollouts round_prompts=select_round_prompts sample_rows=build_sample_rows "
        "scored_rows=build_scored_rows shares_of=discard_rates"
    ),
    "rollout.select": "best=mask_top_k",
    "rollout.settings": "DrawSettings=GenerationSettings",
    "run.build": (
        "Given=PythonInputs renderer_for=build_renderer sample_prompts=choose_preview_prompts "
        "template_words=describe_template texts_of=iter_tokenizer_texts"
    ),
    "run.fork": "FREE=CHANGEABLE_SETTINGS KEPT=FIXED_SETTINGS",
    "run.manifest": (
        "fingerprints=fingerprint_inputs keep_threads=restore_threads now=format_now revisions=get_revisions "
        "versions=read_versions"
    ),
    "run.resolve": "FORM=ADAPTER_SHAPE_SETTINGS as_begun=match_stored_recipe begin=locate_run",
    "run.signals": "STOPPED=STOP_RETURN_CODES asked_to_stop=collect_stop_signals",
    "run.start": "uncollected=gc_disabled",
    "run.train": "as_begun=match_stored_recipe settings_of=get_settings_class",
    "inference.samples.generate": "SAY_EVERY=PROGRESS_INTERVAL",
    "inference.samples.score": "CHUNK=CHUNK_ROWS GIVEN=EXISTING_COLUMN_PREFIX SAY_EVERY=PROGRESS_INTERVAL",
    "inference.samples.score_samples": "LENGTH=NO_LENGTH_LIMIT OTHERS=RECIPE_SETTINGS",
    "inference.samples.select": "LENGTH=NO_LENGTH_LIMIT",
    "inference.samples.settings": "asked=parse_command_settings",
    "utils.sanitize": "harmless=escape_control_characters",
    "utils.server_guard": "OPEN=ALLOWED_PREFIXES VARIABLE=RULES_VARIABLE",
    "inference.serving.serve": "KEY=API_KEY_VARIABLE",
    "utils.spawn": "spawned=create_process_pool",
    "apps.studio.accounts": (
        "LONGEST=MAX_NAME_LENGTH People=Accounts SHORTEST=MIN_PASSWORD_LENGTH person_named=validate_name"
    ),
    "apps.studio.app": "STAGES=TRAINABLE_ALGORITHMS application=create_app server_sent=encode_server_sent_events",
    "apps.studio.auth": (
        "Door=AuthMiddleware ENTRY=SIGN_IN_PAGE LABELLING=LABELLER_ROUTES LOOKS=PUBLIC_PREFIXES "
        "POLICY=CONTENT_SECURITY_POLICY TOKEN=TOKEN_PAGE"
    ),
    "apps.studio.chat": "Talker=ChatWorker",
    "apps.studio.labels": (
        "APART=MIN_REPEAT_DISTANCE LATEST=REPEAT_WINDOW MOST_ANSWERS=MAX_RESPONSES REPEATS=REPEAT_PROBABILITY"
    ),
    "apps.studio.outcome": "PAUSE=MAX_SECONDS_PER_LABEL alpha=krippendorff_alpha quality=measure_quality",
    "apps.studio.processes": "process_of=find_process",
    "apps.studio.runs": "POINTS=MAX_POINTS SHOWN=KEY_METRICS TAIL=TAIL_BYTES details=read_details overview=list_runs",
    "apps.studio.sampling": "name_of=get_job_name",
    "apps.sweep": "plan_text=format_plan",
    "apps.sweep.plan": "FREE=CHANGEABLE_ON_RESUME Plan=SweepPlan alone=lock_sweep hold=acquire_lock remember=save_plan",
    "apps.sweep.run": "POLL=POLL_SECONDS",
    "apps.sweep.show": "plan_text=format_plan words=format_parameters",
    "apps.sweep.space": "TRIALS=DEFAULT_NUM_TRIALS",
    "apps.sweep.study": "ENDINGS=STATES_BY_NAME Taken=ClaimedTrial",
    "apps.sweep.trial": "command=build_trial_command",
    "results.tracking.progress": (
        "FIRST_MINUTES=SHORT_INTERVAL_UNTIL_SECONDS LATER=PLAIN_INTERVAL_SECONDS "
        "bars_of_transformers=redirect_transformers_bars clock=format_duration"
    ),
    "results.tracking.results": (
        "HOME=RESULTS_FOLDER found_from=resolve_recipe_path model_of=read_evaluated_model name_of=get_model_name "
        "origin_of=identify_model results_of=get_results_folder run_of=get_run_folder"
    ),
    "training.budget": "SMALLEST=MIN_TOKENS",
    "training.checkpoint": "by_step=list_checkpoints newest=find_latest_checkpoint sealed=serialize_manifest",
    "training.distributed": (
        "GRACE=GRACE_SECONDS NCCL=NCCL_ENVIRONMENT SHORT=SHORT_MESSAGE_BYTES TOLD=SHARED_ERROR_ATTRIBUTE "
        "refuse_others=check_same_parameters"
    ),
    "training.early_stopping": "Patience=EarlyStopping better=is_better",
    "training.fsdp": "Whole=GatheredWeights",
    "training.loop": "passes_of=select_passes",
    "training.optim": "HasStateMaker=BitsAndBytesOptimizer",
    "training.optimizers": (
        "TOGETHER=BUCKET_ELEMENTS orthogonal=orthogonalize round_at_random=stochastic_round takes_muon=uses_muon "
        "together=split_into_buckets"
    ),
    "training.sharded_tensors": "Stored=StoredTensors local=get_local_shard own_rows=get_local_rows",
    "types.algorithm": "usual_inputs=get_default_inputs",
    "types.progress": "counted=track_progress",
    "utils.web": "MOST_WAIT=MAX_RETRY_AFTER PASSING=TRANSIENT_STATUSES ask=send_request",
}
"""For each module, its renamed objects as `former=current`."""
