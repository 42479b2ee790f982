# shellcheck shell=bash
peer berlin
project
#: exits --gpus 64 => 2
#: exits --batch 64 => 1
#: exits why missing => 3
#: check a key with other settings or files
prints key_reused sh -c 'starling run --gpus 2 --key train-1 --json -- python train.py || true'
echo >>train.py
prints '"existed": true' starling run --gpus 1 --key train-1 --json -- python train.py
