# shellcheck shell=bash
peer berlin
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
