# shellcheck shell=bash
mesh berlin oslo
project
# The job to move runs until it is stopped.
#: replace --name train => --name train -e ENDLESS=1
#: file name: thrifty => thrifty.yaml
#: after name: thrifty
quietly starling submit thrifty.yaml
#: before starling why train
eventually '^running' starling why train
#: replace move train oslo => move train $other
#: before starling move
other=oslo
if starling why train | grep -q 'runs at oslo'; then other=berlin; fi
#: after starling move
eventually "runs at $other as attempt 2" starling why train
#: replace --cluster oslo --from 2030-12-24T08:00:00Z => --cluster oslo --from $(date -d '+30 days' +%FT08:00:00Z)
#: file buffer_ratio => buffer.toml
#: after buffer_ratio
quietly starling config check buffer.toml
