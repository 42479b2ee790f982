lr: 0.01
epochs: 8

# Hydra's default folders are named after the time, so a second start would not find the first one's files.
hydra:
  run:
    dir: results/lr-${lr}
  sweep:
    dir: results
    subdir: lr-${lr}
