# shellcheck shell=bash
save /etc/starling/berlin.toml 'sampling.every = "1s"'
peer berlin
project
quietly starling run --name train --gpus 2 -e ENDLESS=1 -- python train.py
#: before starling job show train
eventually '^CPU' starling job show train
eventually '^Reported' starling job show train
#: file print(f"starling-metrics => report.py
#: after print(f"starling-metrics
sed -i '1i step, loss = 7, 0.5' report.py
quietly starling run --name report --wait -- python report.py
eventually 'loss=0.5 step=7' starling job show report
#: file [trace] => trace.toml
