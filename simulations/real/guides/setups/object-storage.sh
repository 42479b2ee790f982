# shellcheck shell=bash
object_storage corpora models-a
peer berlin
project
save part-0.txt 'some words'
quietly curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u test-key:test-secret -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
    -T part-0.txt http://127.0.0.1:9000/corpora/web/2026/
#: after --output-to
succeeds
test -d /var/lib/minio/models-a/runs/*/1/_starling.json
#: covered role_arn => src/storage/s3/tests/scripted.rs a_web_identity_is_exchanged_for_keys_only_at_the_named_service
#: file [[s3]] => store.toml
#: after [[s3]]
save /etc/starling/s3-credentials $'[default]\naws_access_key_id = a\naws_secret_access_key = b\n'
quietly starling config check store.toml
