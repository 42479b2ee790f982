# shellcheck shell=bash
mesh berlin oslo
project
cd || exit
#: after starling get train ../results
test -s ../results/out/model.pt
#: file outputs: [out] => job.yaml
#: after outputs: [out]
quietly starling submit --wait job.yaml
#: after --no-upload
test -s out/model.pt
#: after starling get note
test -s ../note/now.txt
