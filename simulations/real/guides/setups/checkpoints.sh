# shellcheck shell=bash
mesh berlin oslo
project
#: exits --batch 64 => 1
#: inline starling resume ID --checkpoint ./results
#: replace ID => forgot
#: before resume ID
starling run --name forgot --wait -- python train.py --batch 64 >/dev/null 2>&1 || [ $? = 1 ]
#: after resume ID
prints 'starting after step 200' starling logs forgot --follow
#: covered uv lock => simulations/real/frameworks/uv.rs a_second_job_builds_its_environment_from_the_clusters_cache
#: before starling get train --path
save three.sh <<'END'
for step in 1 2 3; do mkdir -p results/runs; echo $step >results/runs/step; "$STARLING_BIN" checkpoint commit --wait; done
echo saved; exec sleep 600
END
quietly starling run --name train --checkpoint results -- sh three.sh
eventually saved starling logs train
#: file "$STARLING_BIN" checkpoint commit => commit.sh
#: after "$STARLING_BIN" checkpoint commit
sed -i '1i mkdir -p saves; echo 1 >saves/step' commit.sh
starling run --checkpoint saves --follow -- sh -e commit.sh
