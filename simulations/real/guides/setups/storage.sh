# shellcheck shell=bash
peer berlin
project
quietly starling run --tenant vision --wait -- python train.py
#: file [node_cache] => caches.toml
#: after [node_cache]
quietly starling config check caches.toml
