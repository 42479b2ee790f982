resource_pool:
  name: unified-pool
  quotas:
    - team: training
      accelerator: 60%
      memory: 55%
    - team: inference
      accelerator: 30%
      memory: 35%
  buffer_ratio: 0.15
