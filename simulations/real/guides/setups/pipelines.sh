# shellcheck shell=bash
peer berlin
project prepare.py
quietly starling run --name other --array 3 -- true
#: file name: report => after.yaml
#: after name: report
sed -i "s/abcd2345/$(id_of train)/; s/efgh4567.3/$(id_of other).1/" after.yaml
quietly starling submit after.yaml
#: after each:shards
for name in report scores; do quietly starling wait "$name"; done
#: replace 0-3 => 0-1
