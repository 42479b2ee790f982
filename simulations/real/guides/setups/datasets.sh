# shellcheck shell=bash
object_storage corpora models-a
mesh berlin oslo
project
save corpus/part-0.txt 'some words'
save labels/0 cat
save key.pem 'a private key'
quietly starling data put labels labels
save labels/1 dog
quietly starling data put labels labels
#: after --gpus 1 --data corpus
succeeds
save corpus/part-1.txt 'more words'
quietly starling data put corpus corpus
#: file data: [corpus, labels@2] => job.yaml
#: after data: [corpus, labels@2]
quietly starling submit --wait job.yaml
#: after --mount input=corpus
succeeds
#: file [volumes.corpora] => /etc/starling/oslo.toml
#: after [volumes.corpora]
save /mnt/corpora/README ''
mkdir -p /lustre/teams/vision
peer oslo
#: file volumes: [corpora, scratch] => volumes.yaml
#: after volumes: [corpora, scratch]
eventually 'could start' starling submit --dry-run volumes.yaml
prints 'at oslo' starling submit --wait volumes.yaml
#: before s3://corpora/web/2026
quietly curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u test-key:test-secret -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
    -T corpus/part-0.txt http://127.0.0.1:9000/corpora/web/2026/
#: after --output-to
succeeds
test -d /var/lib/minio/models-a/runs/*/1/_starling.json
#: replace starling secret set HF_TOKEN => echo hf_0123456789 | starling secret set HF_TOKEN
#: after --secret HF_TOKEN
succeeds
