# Fails on its first attempt and succeeds on the second. A non-zero exit code is retried up to twice.
name: retry
retries: 2
resources: {cpus: 1}
checkpoint: /tmp/starling-examples/retry
run: |
  set -eu
  mkdir -p "$CHECKPOINT_PATH"
  tries=$CHECKPOINT_PATH/$STARLING_JOB_ID
  echo "epoch $STARLING_EPOCH" >> "$tries"
  if [ "$(wc -l < "$tries")" -lt 2 ]; then
    echo "failing on purpose" >&2
    exit 3
  fi
  echo "fine now"
