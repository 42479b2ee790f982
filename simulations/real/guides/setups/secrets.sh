# shellcheck shell=bash
peer berlin
save key.pem 'a private key'
save ~/.docker/config.json '{"auths": {}}'
save ~/.aws/credentials $'[default]\naws_access_key_id = test-key\naws_secret_access_key = test-secret\n'
#: replace starling secret set HF_TOKEN => echo hf_0123456789 | starling secret set HF_TOKEN
#: after --secret HF_TOKEN
succeeds
