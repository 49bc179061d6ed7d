#!/bin/bash
# Trains on several nodes, and resumes after preemption or at the time limit:
#
#   sbatch examples/train.slurm dpo model.path=FOLDER data.path=pairs.jsonl
#
# To let the last node sample with one vLLM server per GPU, name the policy's base model:
#
#   SERVE=MODEL sbatch examples/train.slurm grpo model.path=MODEL ... grpo.engine=vllm 'grpo.vllm_servers=[$SAMPLERS]'
#
# The working directory must be on a file system that all nodes share.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --time=04:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@300

head_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
trainers=$SLURM_NNODES

# The servers end with the job. A requeued job gets other nodes, so the run knows them only through $SAMPLERS.
if [ -n "${SERVE:-}" ]; then
  node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | tail -n 1) trainers=$((trainers - 1)) urls=()
  for gpu in $(seq 0 $((SLURM_GPUS_ON_NODE - 1))); do
    VLLM_SERVER_DEV_MODE=1 VLLM_ALLOW_RUNTIME_LORA_UPDATING=1 srun --overlap --nodes 1 --ntasks 1 --nodelist "$node" \
      env CUDA_VISIBLE_DEVICES="$gpu" vllm serve "$SERVE" --port $((8000 + gpu)) --enable-lora --max-lora-rank 64 \
      --logprobs-mode processed_logprobs &
    urls+=("http://$node:$((8000 + gpu))")
  done
  SAMPLERS=$(IFS=, && echo "${urls[*]}")
  export SAMPLERS
fi

# Five minutes before the time limit, ask the workers to save. Preemption sends them SIGTERM itself, and SLURM requeues.
trap 'out_of_time=1; scancel --signal=TERM "$SLURM_JOB_ID"' USR1
trap : TERM

# The shutdown timeout must be longer than one step and one checkpoint.
srun --nodes "$trainers" --ntasks "$trainers" ${node:+--exclude "$node"} \
  torchrun --nnodes "$trainers" --nproc-per-node gpu --max-restarts 3 --shutdown-timeout 280 \
  --rdzv-backend c10d --rdzv-id "$SLURM_JOB_ID" --rdzv-endpoint "$head_node:29500" \
  -m fairlead train "$@" &
step=$!
while kill -0 "$step" 2>/dev/null; do wait "$step"; done # A signal interrupts wait.
wait "$step"
status=$?

if [ -n "${out_of_time:-}" ] && [ "$status" -ne 0 ]; then scontrol requeue "$SLURM_JOB_ID"; fi
exit "$status"
