# shellcheck shell=bash
#: replace --backend machines => --backend machines --name lab
#: background starling up
#: before starling node token$
eventually alive starling cluster list
#: replace TOKEN@HOST:PORT => "$(starling node token 2>&1 | grep -om1 '[^ ]*@[^ ]*')" --name gpu-1 --virtual-gpus H100:8
#: background starling agent --join
#: before starling node list
eventually ready starling node list
#: inline starling doctor --run
#: replace cf0066b641e613f8 => "$(starling node token list --json | jq -r '.tokens[0].id')"
