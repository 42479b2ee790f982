# shellcheck shell=bash
save /etc/starling/berlin.toml 'sampling.every = "1s"'
peer berlin
project
quietly starling run --name train --gpus 2 -e ENDLESS=1 -- python train.py
#: inline starling logs ID --timestamps --since 10m
#: inline starling why ID
#: inline starling job trace ID
#: replace ID => train
#: before starling job show train
eventually '^CPU' starling job show train
eventually '^Reported' starling job show train
#: file print(f"starling-metrics => report.py
#: after print(f"starling-metrics
sed -i '1i step, loss = 7, 0.5' report.py
quietly starling run --name report --wait -- python report.py
eventually 'loss=0.5 step=7' starling job show report
#: before starling up --api
unset STARLING_STATE
#: background starling up --api
#: before starling page
eventually alive starling cluster list
#: untested ssh -L => it needs an SSH server, and uses only OpenSSH
#: replace STATE_FOLDER => /var/lib/berlin
#: before cat fullchain.pem
quietly openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=berlin.example.org -keyout privkey.pem -out fullchain.pem
#: after cat fullchain.pem
STARLING_STATE=/var/lib/berlin peer berlin --api-tls 10.0.0.1:7421
# A browser offers these algorithms.
quietly openssl s_client -connect berlin.example.org:7421 -sigalgs rsa_pss_rsae_sha256 -CAfile fullchain.pem -verify_return_error
