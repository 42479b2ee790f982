# shellcheck shell=bash
peer berlin
daemon oslo starling up --name oslo --state-dir /var/lib/oslo --listen 10.0.0.2:7420 --api off --witness \
    --join "$(starling peer token --no-admit 2>/dev/null)@10.0.0.1:7420"
eventually '^oslo .* no .*in 29d' starling trust show
mkdir /mnt/safe
#: replace DIGEST => "$(starling trust rotate --holders berlin,oslo 2>&1 | sed -n 's/.*--confirm //p')"
#: after --confirm
eventually '^oslo .* yes +1 ' starling trust show
#: replace STATE_FOLDER => /var/lib/berlin
