# shellcheck shell=bash
mkdir -p /mnt/datasets
save /etc/starling/berlin.toml <<'END'
region = "eu-central"
compliance = ["gdpr"]
data.in_place_roots = ["/mnt/datasets"]
END
mesh berlin oslo
project
save corpus/part-0.txt 'some words'
save /mnt/datasets/archive/0 'old words'
save scans/0 'a scan'
save labels/0 cat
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
#: file stage: stream => stream.yaml
#: after stage: stream
prints 'some words' starling submit --follow stream.yaml
#: file stage: split => split.yaml
#: after stage: split
quietly at berlin data put scans-berlin labels --copies 1
quietly at oslo data put scans-oslo corpus --copies 1
quietly starling submit --wait split.yaml
