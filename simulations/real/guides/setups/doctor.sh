# shellcheck shell=bash
peer berlin --backend local
#: covered --image => simulations/real/frameworks/main.rs real_pytorch_passes_the_doctors_check
