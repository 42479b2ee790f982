# shellcheck shell=bash
mesh berlin oslo
project
#: exits --batch 64 => 1
#: covered uv lock => simulations/real/frameworks/uv.rs a_second_job_builds_its_environment_from_the_clusters_cache
#: before starling get train --path
save three.sh <<'END'
for step in 1 2 3; do mkdir -p results/runs; echo $step >results/runs/step; "$STARLING_BIN" checkpoint commit --wait; done
echo saved; exec sleep 600
END
quietly starling run --name train --checkpoint results -- sh three.sh
eventually saved starling logs train
#: after --checkpoint-every auto
prints 'intended between checkpoints' starling job show "$(id_of '')"
#: file checkpoint commit$ => commit.sh
#: file checkpoint commit --wait => wait.sh
#: after checkpoint commit --wait
{ echo 'mkdir -p saves; echo 1 >saves/step' && cat commit.sh && echo && cat wait.sh; } >both.sh
starling run --checkpoint saves --follow -- sh -e both.sh
#: file step-2000 => move.sh
#: after step-2000
save step.sh <<'END'
mkdir "$CHECKPOINT_PATH/step-2000"
echo 1 >"$CHECKPOINT_PATH/step-2000/weights"
. ./move.sh
[ ! -e "$CHECKPOINT_PATH/step-2000" ]
END
starling run --checkpoint auto --follow -- sh -e step.sh
