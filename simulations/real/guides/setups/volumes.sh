# shellcheck shell=bash
peer berlin
project
#: file [volumes.corpora] => /etc/starling/oslo.toml
#: after [volumes.corpora]
save /mnt/corpora/README ''
mkdir -p /lustre/teams/vision
peer oslo
#: file volumes: [corpora, scratch] => volumes.yaml
#: after volumes: [corpora, scratch]
eventually 'could start' starling submit --dry-run volumes.yaml
prints 'at oslo' starling submit --wait volumes.yaml
#: file [volumes.projects] => shared.toml
#: after [volumes.projects]
mkdir -p /gpfs/projects
quietly starling config check shared.toml
#: terse
