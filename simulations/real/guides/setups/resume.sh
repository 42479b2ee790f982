# shellcheck shell=bash
peer berlin
project
quietly starling run --name forgot -- python train.py --batch 64
starling run --name train --checkpoint ./results --wait -- python train.py --batch 64 >/dev/null 2>&1 || [ $? = 1 ]
starling wait forgot >/dev/null 2>&1 || [ $? = 1 ]
#: after resume forgot
prints 'starting after step 200' starling logs forgot --follow
#: before --fork -e
save two.sh <<'END'
if [ -e results/step ]; then exec cat results/step; fi
for step in 1 2; do mkdir -p results; echo "step $step" >results/step; "$STARLING_BIN" checkpoint commit --wait; done
echo saved; exec sleep 600
END
quietly starling run --name train --checkpoint results -- sh two.sh
eventually saved starling logs train
#: after train@1.1
prints 'step 2' starling logs train-fork --follow
prints 'step 1' starling logs before-spike --follow
