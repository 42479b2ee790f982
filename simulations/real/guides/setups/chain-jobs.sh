# shellcheck shell=bash
peer berlin
project
echo 'import os; os.mkdir("tokens"); open("tokens/0", "w")' >prepare.py
echo 'import pathlib, sys; print("read step", *pathlib.Path(sys.argv[1], "results/step").read_text().split())' >evaluate.py
quietly starling run --name sweep --array 2 -- python train.py
quietly starling run --name train --checkpoint results --wait -- python train.py
#: after --data job:prepare
succeeds
#: after --data job:sweep --
prints '^1' starling logs "$(id_of '')" --follow
#: after --data job:sweep@min:loss
prints 'read step 300' starling logs "$(id_of '')" --follow
