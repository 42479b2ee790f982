//! Every key of a configuration.

use crate::input::Key;

const fn key(name: &'static str) -> Key {
    Key { name, ready: true }
}

pub(super) const TOP: &[Key] = &[
    key("name"),
    key("region"),
    key("zone"),
    key("state"),
    key("listen"),
    key("advertise"),
    key("api"),
    key("labels"),
    key("price_per_gpu_hour"),
    key("pue"),
    key("tariff_per_kwh"),
    key("energy"),
    key("egress_per_gb"),
    key("egress_to"),
    key("compliance"),
    key("allowed_tenants"),
    key("node_address"),
    key("gpu_driver"),
    key("cuda"),
    key("datasets"),
    key("images"),
    key("registries"),
    key("placement"),
    key("nodes"),
    key("backend"),
    key("replicas"),
    key("witness"),
    key("limits"),
    key("jobs"),
    key("node_cache"),
    key("data"),
    key("bandwidth"),
    key("history"),
    key("ingress"),
    key("health"),
    key("sampling"),
    key("schedule"),
    key("timing"),
    key("alerts"),
    key("shutdown"),
    key("certificate"),
    key("local"),
    key("isolation"),
    key("slurm"),
    key("kubernetes"),
    key("trace"),
    key("s3"),
];
pub(super) const API: &[Key] = &[key("listen"), key("unix")];
pub(super) const NODES: &[Key] = &[
    key("name"),
    key("count"),
    key("gpu"),
    key("gpus"),
    key("gpu_memory"),
    key("cpus"),
    key("memory"),
    key("nvlink"),
    key("pcie"),
    key("numa"),
];
pub(super) const DATASETS: &[Key] = &[key("name"), key("size"), key("path")];
pub(super) const REGISTRIES: &[Key] = &[
    key("resolve"),
    key("short_names"),
    key("auth_file"),
    key("auth_secret"),
    key("ca_file"),
    key("plain_http"),
    key("mirrors"),
];
pub(super) const IMAGES: &[Key] = &[key("name"), key("size")];
pub(super) const PLACEMENT: &[Key] =
    &[key("balanced"), key("data-first"), key("cheapest"), key("fastest"), key("spread"), key("green")];
pub(super) const WEIGHTS: &[Key] =
    &[key("start"), key("wait"), key("data"), key("cost"), key("energy"), key("load")];
pub(super) const ENERGY: &[Key] = &[
    key("time_zone"),
    key("carbon_per_kwh"),
    key("file"),
    key("stale_after"),
    key("rates"),
    key("power_caps"),
];
pub(super) const ENERGY_RATES: &[Key] =
    &[key("days"), key("from"), key("to"), key("price_per_kwh"), key("carbon_per_kwh")];
pub(super) const ENERGY_POWER_CAPS: &[Key] = &[key("days"), key("from"), key("to"), key("watts")];
pub(super) const LIMITS: &[Key] = &[
    key("jobs"),
    key("claims"),
    key("disk_reserve"),
    key("log_bytes"),
    key("log_files"),
    key("attempts_kept"),
    key("retain"),
    key("retain_jobs"),
];
pub(super) const ISOLATION: &[Key] = &[
    key("mode"),
    key("method"),
    key("hide"),
    key("paths"),
    key("read_only_paths"),
    key("users"),
    key("first_uid"),
    key("uid_count"),
];
pub(super) const JOBS: &[Key] = &[key("stable_paths"), key("cache_path"), key("cache_bytes")];
pub(super) const NODE_CACHE: &[Key] = &[key("path"), key("bytes")];
pub(super) const DATA: &[Key] = &[
    key("upload_bytes"),
    key("upload_files"),
    key("in_place_roots"),
    key("checkpoint_bytes"),
    key("checkpoint_files"),
    key("output_bytes"),
    key("output_files"),
    key("cache_bytes"),
    key("cache_time"),
    key("tcp"),
    key("udp_rate"),
    key("key_file"),
];
pub(super) const HEALTH: &[Key] = &[
    key("command"),
    key("every"),
    key("timeout"),
    key("max_share"),
    key("failed_jobs"),
    key("return_after"),
    key("conditions"),
    key("network_conditions"),
];
pub(super) const SAMPLING: &[Key] = &[key("every"), key("idle_after")];
pub(super) const INGRESS: &[Key] =
    &[key("listen"), key("certificate"), key("key"), key("connections"), key("buffer_bytes")];
pub(super) const HISTORY: &[Key] =
    &[key("fine"), key("keep"), key("bytes"), key("archive"), key("archive_after")];
pub(super) const BANDWIDTH: &[Key] =
    &[key("total"), key("link"), key("tenant"), key("links"), key("tenants")];
pub(super) const SCHEDULE: &[Key] = &[
    key("weights"),
    key("half_life"),
    key("preemption"),
    key("notice"),
    key("starve_after"),
    key("drain_ratio"),
    key("buffer_ratio"),
    key("buffer_priority"),
];
pub(super) const TIMING: &[Key] = &[
    key("renew_every"),
    key("rho"),
    key("margin"),
    key("grace"),
    key("rehome_after"),
    key("grant_for"),
    key("gossip_interval"),
    key("gossip_interval_busy"),
    key("probe_every"),
    key("probe_share"),
];
pub(super) const ALERTS: &[Key] = &[
    key("notify_after"),
    key("recover_after"),
    key("stagger"),
    key("for"),
    key("contact_age"),
    key("disk_low"),
    key("commit"),
    key("certificate"),
    key("link_loss"),
    key("link_use"),
    key("schedule"),
    key("start"),
    key("lost"),
    key("service_errors"),
    key("gpus_used"),
    key("quota"),
    key("webhooks"),
    key("commands"),
];
pub(super) const WEBHOOKS: &[Key] = &[
    key("name"),
    key("url"),
    key("format"),
    key("headers"),
    key("ca"),
    key("severity"),
    key("kinds"),
    key("timeout"),
];
pub(super) const COMMANDS: &[Key] =
    &[key("name"), key("run"), key("shell"), key("severity"), key("kinds"), key("timeout")];
pub(super) const SHUTDOWN: &[Key] = &[key("deadline"), key("jobs"), key("notice")];
pub(super) const CERTIFICATE: &[Key] = &[key("lifetime")];
pub(super) const LOCAL: &[Key] = &[key("container_runtime"), key("cgroups")];
pub(super) const SLURM: &[Key] = &[
    key("shared"),
    key("bin"),
    key("conf"),
    key("rest"),
    key("token"),
    key("partition"),
    key("account"),
    key("qos"),
    key("tenants"),
    key("submit_as"),
    key("users"),
    key("options"),
    key("gpu_names"),
    key("interval"),
    key("switch_wait"),
    key("pending_max"),
    key("guard_listen"),
    key("guard_host"),
    key("notice_signal"),
    key("apptainer"),
];
pub(super) const SLURM_TENANTS: &[Key] = &[key("account"), key("qos"), key("user")];
pub(super) const KUBERNETES: &[Key] = &[
    key("kubeconfig"),
    key("context"),
    key("namespace"),
    key("image"),
    key("guard_image"),
    key("queue"),
    key("pod_groups"),
    key("scheduler"),
    key("priority_class"),
    key("runtime_class"),
    key("service_account"),
    key("tenants"),
    key("pod_template"),
    key("gpu_pod_template"),
    key("volumes"),
    key("allow"),
    key("default_memory"),
    key("pull_secrets"),
    key("node_selector"),
    key("tolerations"),
    key("gpu_names"),
    key("interval"),
    key("topology_label"),
    key("pending_max"),
    key("pull_max"),
    key("handover_max"),
    key("shared_claim"),
    key("shared_path"),
    key("guard_listen"),
    key("guard_host"),
];
pub(super) const KUBERNETES_TENANTS: &[Key] = &[key("namespace"), key("service_account")];
pub(super) const KUBERNETES_VOLUMES: &[Key] = &[
    key("claim"),
    key("host_path"),
    key("secret"),
    key("config_map"),
    key("path"),
    key("read_only"),
    key("tenants"),
];
pub(super) const KUBERNETES_ALLOW: &[Key] = &[
    key("tenants"),
    key("read_only"),
    key("claims"),
    key("secrets"),
    key("config_maps"),
    key("host_paths"),
    key("nfs"),
    key("csi_drivers"),
    key("storage_classes"),
    key("service_accounts"),
    key("pull_secrets"),
    key("resources"),
    key("capabilities"),
    key("privileges"),
];
pub(super) const S3: &[Key] = &[
    key("endpoint"),
    key("region"),
    key("buckets"),
    key("tenants"),
    key("read_only"),
    key("mesh_regions"),
    key("compliance"),
    key("path_style"),
    key("checksums"),
    key("ca"),
    key("credentials_file"),
    key("credentials_secret"),
    key("profile"),
    key("access_key_id"),
    key("secret_access_key"),
    key("anonymous"),
    key("instance_role"),
    key("metadata_endpoint"),
];
pub(super) const TRACE: &[Key] = &[key("otlp"), key("ca")];

/// Every table with its path; the empty path is the document.
pub const SECTIONS: &[(&str, &[Key])] = &[
    ("", TOP),
    ("api", API),
    ("nodes", NODES),
    ("datasets", DATASETS),
    ("images", IMAGES),
    ("registries", REGISTRIES),
    ("placement", PLACEMENT),
    ("weights", WEIGHTS),
    ("energy", ENERGY),
    ("energy.rates", ENERGY_RATES),
    ("energy.power_caps", ENERGY_POWER_CAPS),
    ("limits", LIMITS),
    ("jobs", JOBS),
    ("node_cache", NODE_CACHE),
    ("data", DATA),
    ("bandwidth", BANDWIDTH),
    ("history", HISTORY),
    ("ingress", INGRESS),
    ("health", HEALTH),
    ("sampling", SAMPLING),
    ("schedule", SCHEDULE),
    ("timing", TIMING),
    ("alerts", ALERTS),
    ("webhooks", WEBHOOKS),
    ("commands", COMMANDS),
    ("shutdown", SHUTDOWN),
    ("certificate", CERTIFICATE),
    ("local", LOCAL),
    ("isolation", ISOLATION),
    ("slurm", SLURM),
    ("slurm.tenants", SLURM_TENANTS),
    ("kubernetes", KUBERNETES),
    ("kubernetes.tenants.NAME", KUBERNETES_TENANTS),
    ("kubernetes.volumes.NAME", KUBERNETES_VOLUMES),
    ("kubernetes.allow.NAME", KUBERNETES_ALLOW),
    ("trace", TRACE),
    ("s3", S3),
];

/// What people may write by habit, and what to write here.
pub(super) const FAMILIAR: &[(&str, &str)] = &[
    ("state_dir", "write state"),
    ("data_dir", "write state"),
    ("bind", "write listen"),
    ("address", "write listen or advertise"),
    ("join", "a token is given once, on the command line: starling up --join TOKEN@HOST:PORT"),
    ("peers", "peers are found by joining: starling up --join TOKEN@HOST:PORT"),
    ("seeds", "peers are found by joining: starling up --join TOKEN@HOST:PORT"),
    ("price", "write price_per_gpu_hour"),
    ("dataset", "write [[datasets]]"),
    ("policies", "write [placement.balanced] and so on"),
    ("weights", "write [placement.balanced] and so on"),
    ("egress", "write egress_per_gb and [egress_to]"),
    ("tariff", "write tariff_per_kwh"),
    ("gpus", "write it in a [[nodes]] table"),
    ("gpu", "write it in a [[nodes]] table"),
    ("node", "write [[nodes]]"),
    ("cluster", "a peer's cluster has the peer's name: write name"),
];
