# shellcheck shell=bash
# simulations/checks/manual.rs compares the quoted messages with the source.
peer berlin
#: exits --gpus 16 => 2
