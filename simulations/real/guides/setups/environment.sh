# shellcheck shell=bash disable=SC2016  # the job expands its variables
peer berlin
project
touch requirements.txt
#: file setup: | => environment.yaml
#: after setup: |
# Debian's own venv has no pip unless python3-venv is installed.
rm /usr/local/bin/python
program python <<'END'
#!/bin/sh
[ "$2" != venv ] || { python3 "$@" --without-pip && ln -s /bin/true .venv/bin/pip; exit; }
exec python3 "$@"
END
prints 'trained with .*/.venv/bin/python' starling submit --follow environment.yaml
#: file [jobs.env] => /etc/starling/berlin.toml
#: after [jobs.env]
peer berlin
prints 'mirror.example.org' starling run --follow -- sh -c 'echo "$PIP_INDEX_URL"'
#: file cache_bytes => cache.toml
#: after cache_bytes
quietly starling config check cache.toml
