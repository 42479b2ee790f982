# shellcheck shell=bash
# The sandbox has neither PyTorch nor the model. The stage `real-model` runs the page's commands and compares its output.
#: file name: finetune => finetune.yaml
#: after name: finetune
grep -v '^#' /checkout/docs/examples/finetune/finetune.yaml | cmp - finetune.yaml
#: covered starling submit => deploy/test.d/finetune.py check_both_ranks_train_and_the_loss_falls
#: covered starling resume => deploy/test.d/finetune.py check_both_ranks_train_and_the_loss_falls
#: covered starling get => deploy/test.d/finetune.py check_both_ranks_train_and_the_loss_falls
