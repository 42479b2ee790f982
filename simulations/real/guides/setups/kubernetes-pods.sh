# shellcheck shell=bash
#: covered rdma/hca => simulations/real/kubernetes/sites.rs jobs_run_under_a_quota_a_limit_range_and_restricted_pod_security
#: untested resourceClaims => it needs a rack with NVLink between its nodes
#: covered [kubernetes.volumes.scratch] => simulations/real/kubernetes/volumes.rs pods_get_the_nodes_folders_and_none_starts_without_them
#: covered [kubernetes.allow.vision] => simulations/real/kubernetes/manifests.rs pods_get_what_the_operator_allows_and_nothing_else
#: covered queue = "gpus" => simulations/real/kubernetes/kueue.rs a_queue_that_comes_is_used_and_one_that_goes_gives_back
#: terse
