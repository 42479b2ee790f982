# shellcheck shell=bash
mesh berlin oslo
project
echo 'import os; os.mkdir("tokens"); open("tokens/0", "w")' >prepare.py
touch requirements.txt
cd || exit
#: after starling get train ../results
test -s ../results/out/model.pt
#: file outputs: [out] => job.yaml
#: after outputs: [out]
quietly starling submit --wait job.yaml
#: file setup: | => environment.yaml
#: after setup: |
# Debian's own venv has no pip unless python3-venv is installed.
rm /usr/local/bin/python
program python <<'END'
#!/bin/sh
[ "$2" != venv ] || { python3 "$@" --without-pip && ln -s /bin/true .venv/bin/pip; exit; }
exec python3 "$@"
END
prints 'trained with .*/.venv/bin/python' starling submit --follow environment.yaml
#: after --data job:prepare
succeeds
#: before --data job:train@latest
echo 'import pathlib, sys; print("read", *pathlib.Path(sys.argv[1], "results/step").read_text().split())' >evaluate.py
quietly starling run --name train --checkpoint results --wait -- python train.py
quietly starling run --name sweep --array 2 --wait -- python train.py
#: after --data job:train@latest
prints 'read 300' starling logs "$(id_of '')" --follow
#: after --data job:sweep@min:loss
prints 'read 300' starling logs "$(id_of '')" --follow
