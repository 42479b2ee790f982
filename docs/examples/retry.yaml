# Fails on its first attempt and succeeds on the second. A non-zero exit code is retried up to twice.
name: retry
retries: 2
resources: {cpus: 1}
checkpoint: auto
run: |
  set -eu
  tries=$CHECKPOINT_PATH/tries
  echo "attempt $STARLING_EPOCH" >> "$tries"
  "$STARLING_BIN" checkpoint commit
  if [ "$(wc -l < "$tries")" -lt 2 ]; then
    echo "failing on purpose" >&2
    exit 3
  fi
  echo "fine now"
