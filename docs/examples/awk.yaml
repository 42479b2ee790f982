# Fits y = 3x + 1 by gradient descent, using only a shell and awk. It replaces its checkpoint file
# atomically after each step, commits every tenth, and resumes from that file when it is restarted.
name: awk-descent
priority: low
resources: {cpus: 0.5, memory: 64MiB}
env: {STEPS: 40, PAUSE: 0.1}
checkpoint: auto
run: |
  set -eu
  state=$CHECKPOINT_PATH/state
  if [ -s "$state" ]; then read -r step a b < "$state"; else step=0 a=0 b=0; fi
  echo "attempt $STARLING_EPOCH at $STARLING_CLUSTER begins at step $step"
  while [ "$step" -lt "$STEPS" ]; do
    step=$((step + 1))
    new=$(awk -v a="$a" -v b="$b" 'BEGIN {
      n = 20
      for (i = 1; i <= n; i++) { x = i / n; e = a * x + b - (3 * x + 1); ga += e * x; gb += e; loss += e * e }
      printf "%.6f %.6f %.6f", a - 1.5 * ga / n, b - 1.5 * gb / n, loss / n
    }')
    a=${new%% *}; rest=${new#* }; b=${rest%% *}
    printf '%s %s %s\n' "$step" "$a" "$b" > "$state.new"
    mv "$state.new" "$state"
    if [ $((step % 10)) = 0 ]; then "$STARLING_BIN" checkpoint commit; fi
    echo "step $step loss ${rest#* }"
    sleep "$PAUSE"
  done
