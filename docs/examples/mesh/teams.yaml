# The pool sets this tenant's GPUs and memory.
kind: Tenant
name: training
storage: 10TiB
weight: 2
---
kind: User
name: ada
role: member
tenants: [training]
