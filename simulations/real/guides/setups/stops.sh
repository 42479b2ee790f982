# shellcheck shell=bash
peer berlin
project
#: file name: steady => steady.yaml
#: before starling cancel
eventually working starling logs steady
#: before starling logs steady
eventually saved starling logs steady
#: file name: warned => warned.yaml
#: after name: warned
quietly starling submit warned.yaml
#: after --stall-timeout
quietly starling wait warned
