# shellcheck shell=bash
#: terse
#: long
#: before --gpus 2 --output out
for name in berlin oslo; do
    save /etc/starling/$name.toml <<'END'
nodes = [{name = "gpu", count = 4, gpu = "H100", gpus = 8, cpus = 64, memory = "1T"}]
jobs.notifier = "mail"
alerts.commands = [{name = "mail", run = ["/bin/cat"]}]
END
    peer $name --backend local
done
eventually '^oslo .*H100' starling cluster list
project evaluate.py sweep.py
echo 'python train.py' >ddp.sh
echo BATCH=16 >train.env
printf '%s\n' 'workdir: .' 'run: python train.py && echo done >out/log' >job.yaml
save corpus/part-0.txt 'some words'
printf '%s\n' 'name: chat' "run: python -m http.server \$PORT" 'service: {ready: /}' >chat.yaml
echo '#!/bin/sh' | program nvidia-smi
#: replace ID => $ID
#: replace 0-99%10 => 0-2%2
#: before --data job:ID -- python evaluate.py
ID=$(id_of)
#: before job:ID@latest
quietly starling wait "$ID"
#: before starling jobs --mine
for ID in $(starling jobs --json | jq -r '.jobs[].id'); do quietly starling wait "$ID"; done
quietly starling submit job.yaml
ID=$(id_of)
#: before starling job set
finished=$ID
quietly starling run --hold -- true
ID=$(id_of)
#: after starling job set
ID=$finished
#: before starling exec
quietly starling run --name endless --checkpoint results -e ENDLESS=1 -- python train.py
ID=$(id_of)
eventually step=300 starling logs "$ID"
#: background port-forward
#: before starling move
if ! starling job show "$ID" --json | jq -e '.cluster == "berlin"' >/dev/null; then
    quietly starling move "$ID" berlin
    eventually 'running.*berlin' starling job show "$ID"
fi
#: before starling resume ID --workdir
eventually cancelled starling wait "$ID"
#: before ID --gpus 4
ID=$(id_of)
quietly starling cancel "$ID"
eventually cancelled starling wait "$ID"
#: after starling completions
prints starling complete -p starling
#: file on_time_limit => train.yaml
#: replace starling secret set => echo hf_0123456789 | starling secret set
#: after starling secret set
quietly starling submit --wait train.yaml
#: replace starling top => starling top --once
