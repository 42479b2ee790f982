//! Every key of a configuration: its name, how it is written, and its row of docs/reference/config.md.
//!
//! In a section that names its type, a key is written from the field of the same name, or from the expression in its
//! parentheses. A key that only opens a section has an empty row, and the page introduces that section.
//! `STARLING_WRITE_REFERENCE=1 cargo test -p starling-model reference` updates the page.
// tidy: long because it is the one list of all settings

use super::S3Credentials::{Anonymous, File, InstanceRole, Keys, Secret};
use super::write::*;
use super::*;
use crate::input::{Key, sections};
use crate::resources::energy::Hours;

macro_rules! settings {
    (@value $c:ident $name:tt) => { $c.$name.written() };
    (@value $c:ident $name:tt $value:expr) => { $value.written() };
    (@writer $keys:tt) => {};
    (@writer $c:ident: $section:ty { $($name:tt $(($value:expr))?,)* }) => {
        impl Setting for $section {
            fn written(&self) -> Option<toml::Value> {
                let $c = self;
                Some(table(vec![$((stringify!($name), settings!(@value $c $name $($value)?))),*]).into())
            }
        }
    };
    ($($keys:ident $path:literal $(for $c:ident: $section:ty)? { $($name:tt $(($value:expr))?: $row:literal,)* })*) => {
        sections! { $($keys $path { $($name true, $row,)* })* }
        $(settings!(@writer $($c: $section)? { $($name $(($value))?,)* });)*
    };
}

/// A key that only some variants of an enum have.
macro_rules! when {
    ($of:expr, $variant:pat => $value:expr) => {
        if let $variant = &$of { $value.written() } else { None }
    };
}

settings! {
    TOP "" for c: Config {
        name: "text | 1 to 63 of `a-z0-9-` | from the host name | the name of the peer and its cluster; unique in the mesh",
        region: "text | 1 to 63 of `A-Za-z0-9._-` | `local` | the cluster's region; the holders of a record are spread over regions first",
        zone: "text | as `region`, may be empty | empty | the zone within the region",
        state: "absolute path | | `--state-dir`, else `~/.local/state/starling` | the state folder, which holds all of the peer's data",
        listen: "address:port, UDP and TCP | | `0.0.0.0:7420` | where other peers connect: QUIC on UDP for messages, and TCP for [files](#data); port 0 picks a free port, and reuses it after a restart if it can",
        advertise: "[address](#addresses), or a list | at most 8 | `listen`, or the machine's IP address | the addresses at which other peers reach this one, in order of preference",
        api: "",
        labels: "table | at most 64 | none | labels that jobs can require in `placement.labels`",
        price_per_gpu_hour(milli(c.price_milli)): "number, USD | 0 to 1000 | 0 | the price of a GPU hour at this cluster, to three decimals",
        pue(milli(c.pue_milli)): "number | 1 to 5 | 1 | power usage effectiveness, to three decimals",
        tariff_per_kwh(milli(c.terms.tariff_milli)): "number, USD | 0 to 1000 | 0 | the price of electricity, added to the price of the GPU hours",
        energy: "",
        egress_per_gb(milli(c.terms.egress_milli)): "number, USD | 0 to 1000 | 0 | the price of sending 1 GB (10^9 bytes) out of this cluster",
        egress_to(some(&each(&c.terms.egress_to_milli, milli))): "table, USD by region | at most 256 | none | overrides `egress_per_gb` for the named destination regions",
        compliance(Vec::from_iter(c.terms.compliance.clone())): "text or list | at most 64 | none | the compliance domains that this cluster belongs to",
        allowed_tenants(c.terms.tenants.0.clone().map(Vec::from_iter)): "text or list | at most 64 | all | the only tenants whose jobs and reservations this cluster accepts; an empty list accepts none. Attempts that already run, and confirmed reservations, are not ended when a tenant is removed",
        node_address(c.terms.node_address): "host | no port | none | the address at which other clusters reach this cluster's nodes, such as `{node}.hpc.example.org`; the [groups of a job](../how-to/multi-cluster-jobs.md#let-the-groups-reach-each-other-directly) are told it",
        gpu_driver(c.versions.driver): "version | up to four numbers | none | the [driver version](../how-to/resources.md#require-a-driver-or-cuda-version) to report for GPU models whose version the backend does not find",
        cuda(c.versions.cuda): "version | up to four numbers | none | the newest CUDA version that this driver supports, reported in the same way",
        datasets(some(&c.datasets)): "",
        images(some(&c.images)): "",
        registries: "",
        placement(placement(c)): "",
        nodes(some(&nodes(c))): "",
        backend(c.backend.as_str()): "word | `local`, `machines`, `slurm`, `kubernetes` | `local` | what runs the jobs: this machine, [plain servers](../how-to/servers.md), [Slurm](../how-to/slurm.md) or [Kubernetes](../how-to/kubernetes.md)",
        replicas: "number | 1, 3, 5 | 3 | how many peers hold a copy of each new record",
        witness: "true or false | | `false` | makes the peer store records and run no jobs",
        limits: "",
        jobs(None::<JobsConfig>): "",
        machines(None::<MachinesConfig>): "",
        native_queue(None::<NativeQueueConfig>): "",
        network(None::<NetworkConfig>): "",
        tenant_caps(None::<u64>): "",
        volumes(None::<Volume>): "",
        node_pools(None::<NodePool>): "",
        node_cache: "",
        data: "",
        bandwidth: "",
        history: "",
        ingress: "",
        services(None::<ServicesConfig>): "",
        health: "",
        sampling: "",
        schedule: "",
        timing: "",
        alerts: "",
        shutdown: "",
        certificate: "",
        local: "",
        isolation: "",
        slurm: "",
        kubernetes: "",
        trace: "",
        s3(some(&c.s3)): "",
    }
    API "api" for c: ApiConfig {
        listen(or(c.listen, "off")): "address:port, TCP, or `off` | | `127.0.0.1:7421` | serves plain HTTP on a loopback address and TLS on any other; port 0 picks a free port",
        unix: "absolute path | | `api.sock` in the state folder | the API's Unix socket",
    }
    NODES "nodes" {
        name: "text | as `region` | required | the name of this node group, unique in the file",
        count: "number | 1 to 4096 | 1 | the number of identical nodes",
        gpu: "model | | none | the GPU model, including its memory if it is sold in several sizes (`A100-80G`)",
        gpus: "number | 0 to 1024 | 0 | GPUs per node; required with `gpu`",
        gpu_memory: "size | up to 1 PiB | by model | memory of one GPU",
        cpus: "cores | 0.001 to 10000 | 8 per GPU, at least 8 | CPU per node",
        memory: "size | up to 1 PiB | 32 GiB per GPU, at least 32 GiB | memory per node",
        nvlink: "GPU set or list of sets | at most 64 sets; GPUs below 64 | none | sets of GPUs connected by NVLink, such as `[\"0-3\", \"4-7\"]`; a job gets the most closely connected GPUs",
        pcie: "as `nvlink` | | none | sets of GPUs on one PCIe switch",
        numa: "as `nvlink` | | none | sets of GPUs on one NUMA node",
    }
    DATASETS "datasets" for c: DatasetConfig {
        name: "text | a name, URI or path of at most 512 characters | required | the name that jobs list under `data`; unique in the file",
        size: "size | up to 1 EiB | measured when the peer starts | the dataset's size",
        path: "absolute path | | none | the dataset's location, passed to jobs in `STARLING_DATA`; the dataset is not offered if the path does not exist",
    }
    IMAGES "images" for c: Item {
        name: "image | at most 512 characters | required | the image's name, exactly as jobs write it",
        size: "size | up to 1 EiB | required | the image's size",
    }
    REGISTRIES "registries" for c: RegistriesConfig {
        resolve: "true or false | | `true` | whether this peer asks registries for the digests of submitted images",
        short_names: "true or false | | `false` | whether a name without a registry, such as `python:3.12`, means Docker Hub and is resolved and mirrored; otherwise the container runtime decides what it means",
        auth_file: "absolute path | | none | credentials for resolving, in the format of `docker login`",
        auth_secret: "`TENANT/NAME` | not with `auth_file` | none | a [secret](../how-to/secrets.md#give-peers-credentials-for-registries-and-object-storage) in that format, for resolving, and for pulling on the local backend and on agents",
        ca_file: "absolute path | | the system's certificates | the certificates to trust for resolving",
        plain_http(some(&c.plain_http)): "registries | at most 64 | none | the registries that this peer asks without TLS",
        mirrors(some(&c.mirrors)): "table | at most 64 | none | for each registry, the pull-through registry from which this cluster pulls, as `HOST[:PORT][/PATH]`",
    }
    PLACEMENT "placement" {
        balanced: "table | | data 0.5, wait 0.3, cost 0.2, load 0.02 | balances time and cost",
        "data-first": "table | | data 1, wait 0.1, cost 0.02, load 0.02 | runs a job near its data",
        cheapest: "table | | cost 1, start 0.05, load 0.01 | minimises cost",
        fastest: "table | | start 1, load 0.02 | minimises the time until the job starts",
        spread: "table | | load 1, start 0.3, cost 0.05 | prefers the emptiest cluster",
        green: "table | | energy 1, start 0.05, load 0.01 | minimises energy use, weighted by carbon intensity",
    }
    WEIGHTS "weights" {
        start: "number | 0 to 1000 | by policy | the weight of one hour until the job's first step",
        wait: "number | 0 to 1000 | by policy | the weight of one hour in the queue",
        data: "number | 0 to 1000 | by policy | the weight of one hour of transferring data and the image",
        cost: "number | 0 to 1000 | by policy | the weight of a cost equal to one hour of the job's GPUs at 2 USD each",
        energy: "number | 0 to 1000 | by policy | the weight of the energy of one hour of the job's GPUs at 0.5 kW each and 400 g of CO2 per kWh",
        load: "number | 0 to 1000 | by policy | the weight of the fraction of the cluster's GPUs in use; counted as 0 if the job fits on nodes that are already in use, adjusted for scarce GPU models and for jobs without GPUs, and replaced by the cluster's size [while the mesh has wide gangs](../development/scheduler.md#score)",
    }
    ENERGY "energy" for c: EnergyConfig {
        time_zone: "text | a name such as `Europe/Berlin`, or a POSIX rule | `UTC` | the zone of all times without an offset. A name needs the machine's time zone database, which the container image lacks; there, write a rule such as `CET-1CEST,M3.5.0,M10.5.0/3`",
        carbon_per_kwh: "number, grams of CO2 | 0 to 10000 | unknown, which counts as 400 | the carbon intensity when neither `file` nor `rates` gives one",
        file: "absolute path | at most 1 MiB | none | a [CSV file of rates](../how-to/electricity.md#read-the-rates-from-a-file), which is read again whenever it changes",
        stale_after(or(c.stale_after, "never")): "duration or `never` | 1 min to 366 days | 2 days | warns if a file with times of day has not been written for this long",
        rates(some(&c.rates)): "",
        power_caps(some(&c.power_caps)): "",
    }
    ENERGY_RATES "energy.rates" for c: RatePeriod {
        days(c.hours.days_text()): "text or list | such as `mon-fri` or `sat,sun` | every day | the days on which the period begins",
        from(time_of_day(c.hours.from)): "text | `00:00` to `24:00` | `00:00` | when it begins",
        to(time_of_day(c.hours.to)): "text | as `from` | `24:00` | when it ends, which is on the next day unless this is after `from`",
        price_per_kwh(c.price_milli.map(milli)): "number, USD | 0 to 1000 | none | the price, to three decimals",
        carbon_per_kwh: "number, grams of CO2 | 0 to 10000 | none | the carbon intensity; a period needs this or a price",
    }
    ENERGY_POWER_CAPS "energy.power_caps" for c: (Hours, u32) {
        days(c.0.days_text()): "text or list | as in `energy.rates` | every day | the days on which the period begins",
        from(time_of_day(c.0.from)): "text | as in `energy.rates` | `00:00` | when it begins",
        to(time_of_day(c.0.to)): "text | as in `energy.rates` | `24:00` | when it ends",
        watts(c.1): "number | 1 to 10000 | required | the most power that each GPU may draw",
    }
    LIMITS "limits" for c: LimitsConfig {
        jobs: "number | 1 to 10000000 | 1000000 | the most job records on this peer, including finished ones; a tenant that has its [share](shares.md) of them cannot submit more; jobs that other peers accepted and this one coordinates are stored up to twice this number",
        claims: "number | 1 to 16 | 3 | how many clusters are asked at once to run a job; doubles every 5 s while the job waits, up to 64",
        disk_reserve: "size | up to 1 PiB | 256 MiB | new jobs are refused when the state folder's disk has less free space than this",
        log_bytes: "size | 64 KiB to 1 TiB | 16 MiB | the size at which a log file is rotated",
        log_files: "number | 2 to 100 | 4 | log files kept per rank and stream",
        attempts_kept: "number | 1 to 1000000 | 1000 | the number of finished attempts whose logs this cluster keeps",
        retain: "duration | 1 s to 10 years | 30 days | how long the record of a finished job is kept",
        retain_jobs: "number | 1 to 10000000 | 100000 | the most finished jobs that a peer keeps; jobs with results are deleted early only if their own tenant has more",
    }
    JOBS "jobs" for c: JobsConfig {
        stable_paths: "boolean | | true | whether a job with `checkpoint` sees its folders below `/starling`; pods always do",
        cache_path: "absolute path | | `job-cache` in the state folder, or in `slurm.shared`; none on Kubernetes | the folder of the tenants' caches for uv, pip and Hugging Face; use it for nothing else, and for one peer only. Slurm's nodes must share it with the peer. On Kubernetes it is a folder on each node, which pods mount as a `hostPath`",
        cache_bytes: "size | up to 1 PiB | a tenth of that disk, at most 200 GiB | the limit on each tenant's cache, which running jobs can exceed; 0 turns the cache off",
        extend_grace: "boolean | | true, unless `timing.grace` is set | whether jobs that are submitted here without a grace period get a [longer one](../explanation/failures.md) while they run",
        pause_limit: "duration | up to 30 days | 2 h | how long an attempt at this cluster may stay [paused](../explanation/failures.md), holding its GPUs; with `0s`, jobs that run or are submitted here are stopped instead",
        notifier: "text | the name of one of the [notifiers](#alerts) | none | sends the [messages that jobs ask for](../how-to/alerts.md#tell-users-when-their-jobs-end) through that notifier, which then gets no incidents",
        preemptible_tenants(some(&c.preemptible_tenants)): "text or list | at most 64 | none | the tenants whose jobs at this cluster are [preemptible beyond their guarantee](../how-to/lending.md#at-the-lender), whatever they say",
        keep_queuing: "true or false | | `true` | with `false`, no job [queues while it runs](../how-to/site-queues.md#keep-queuing-while-a-job-runs), either at this cluster or from it",
        enforce_requests: "true or false | | `false` | on the local backend, holds jobs to the [CPUs and memory](../how-to/isolation.md#enforce-cpu-and-memory-requests) that they ask for",
        container_options: "text or list | at most 64 | none | on the local backend, [further options](../how-to/containers.md#add-options) for `podman run` or `docker run`, such as `--ipc=host`",
        interactive: "true or false | | `true` | whether users may [enter the jobs](../how-to/enter-a-job.md) that run at this cluster, with `exec`, `ssh`, `port-forward`, `shell` and `get`, and whether `connect` works from and to them",
        env(some(&c.env)): "table | at most 64, of 4096 bytes each | none | [variables for every job](../how-to/environment.md#set-variables-for-a-whole-cluster) at this cluster, which a job's own `env` overrides",
    }
    MACHINES "machines" for c: MachinesConfig {
        listen: "IP address:port, TCP | | `0.0.0.0:7422` | where agents and their supervisors connect; port 0 picks a free port and reuses it after a restart",
        host: "[address](#addresses) | | this machine's IP address | the name or address that `starling node token` prints",
        opt_in: "true, false, or a label's key | | `false` | takes only jobs that name this cluster in `placement.clusters`, or that ask for this label; for [borrowed GPUs](../how-to/lending.md)",
        no_pools_for(some(&c.no_pools_for)): "text or list | at most 64 | none | the tenants whose jobs get no [rented machines](../how-to/on-demand.md#when-machines-are-started)",
    }
    NATIVE_QUEUE "native_queue" for c: NativeQueueConfig {
        allocations: "number | 0 to 10000 | 10000 | the most queued allocations of this peer; 0 turns them off",
        per_tenant: "number | 1 to 10000 | [by kind of job](../how-to/site-queues.md#limits) | the most that one tenant has",
    }
    NETWORK "network" for c: NetworkConfig {
        udp: "true or false | | `true` | with `false`, this peer [carries its links over outbound TCP](../how-to/network.md#join-without-udp), through the proxy in `HTTPS_PROXY` if there is one",
        dscp_control(c.dscp.control): "DSCP class | a name such as `CS6`, `EF` or `AF41`, or 0 to 63 | none | the [mark](../how-to/network.md#mark-traffic-with-dscp-classes) on the packets of this peer's links",
        dscp_services(c.dscp.services): "DSCP class | as `dscp_control` | none | the mark on its TCP connections for services",
        dscp_transfers(c.dscp.transfers): "DSCP class | as `dscp_control` | none | the mark on its TCP connections for files",
    }
    NODE_POOLS "node_pools.NAME" for c: NodePool {
        label((!c.label.0.is_empty()).then(|| format!("{}={}", c.label.0, c.label.1))): "text | `key=value` | required on Kubernetes | the node label that selects the pool",
        start(c.commands.as_ref().map(|c| c.start.clone())): "line for `/bin/sh` | at most 4096 bytes | required on plain servers | [starts](../how-to/on-demand.md#the-three-commands) the machine `$STARLING_NODE` with an agent",
        stop(c.commands.as_ref().map(|c| c.stop.clone())): "as `start` | | required with `start` | stops that machine",
        list(c.commands.as_ref().map(|c| c.list.clone())): "as `start` | | required with `start` | prints the names of the machines that exist",
        idle_after(c.commands.as_ref().map(|c| c.idle_after)): "duration | 1 s to 7 d | 5 min | a machine that no job has needed for this long is stopped",
        join_within(c.commands.as_ref().map(|c| c.join_within)): "duration | 1 s to 7 d | 15 min | a machine that takes no jobs this long after its start is stopped",
        price_per_hour(c.commands.as_ref().and_then(|c| c.price_milli).map(milli)): "number, USD | 0 to 100000 | `price_per_gpu_hour` for each GPU | what one machine [costs](../how-to/on-demand.md#see-what-they-cost)",
        count: "number | 1 to 4096, or 0 with `start` | required | the most nodes that the pool can have, including those that exist",
        gpu: "model | | none | the GPU model, including its memory if it is sold in several sizes (`A100-80G`)",
        gpus(c.gpu.as_ref().map(|_| c.gpus)): "number | 1 to 1024 | none | GPUs per node; required with `gpu`",
        gpu_resource: "extended resource | | `nvidia.com/gpu` | the resource by which pods ask for these GPUs",
        cpus(format!("{}m", c.cpus.0)): "cores | 0.001 to 10000 | required | the CPU of each node that is left for jobs",
        memory: "size | up to 1 PiB | required | the memory of each node that is left for jobs",
        disk: "size | up to 1 PiB | unknown | the allocatable ephemeral storage of each node",
    }
    TENANT_CAPS "tenant_caps.NAME" {
        gpus: "number | 0 to 1000000 | no limit | the most GPUs of all models that the tenant holds here at once",
        models: "table, numbers by GPU model | 0 to 1000000 each | none | the most GPUs of each model, which is named as in a job's `gpu`",
    }
    VOLUMES "volumes.NAME" for c: Volume {
        host_path: "absolute path | no link, `:` or comma; not inside another volume | required | the folder on every node; a last component `{tenant}` gives each tenant its own",
        path: "absolute path | not `/` or `/starling*` | `host_path` | where jobs see the folder, if the cluster can mount it for them",
        read_only: "true or false | | `false` | jobs may only read it",
        tenants(c.tenants.0.clone().map(Vec::from_iter)): "name or list | 1 to 64 | all | the tenants that may use it",
        shared: "true or false | | `false` | other clusters have the same file system under this name, so jobs that write to it may move",
        marker: "file name | | none | a file directly in the folder, or beside the tenants' folders, without which the volume counts as not mounted",
    }
    NODE_CACHE "node_cache" for c: NodeCacheConfig {
        path: "absolute path | | none | a folder on every node's own disk that the peer's user may write; use it for nothing else",
        bytes: "size | up to 1 PiB | 100 GiB | the most that the folder holds on each node; the least recently used datasets are evicted first",
    }
    DATA "data" for c: DataConfig {
        upload_bytes: "size | up to 1 PiB | 2 GiB | the largest folder that may be uploaded through this peer",
        upload_files: "number | 1 to 1000000 | 100000 | the most files and symlinks in such a folder",
        in_place_roots: "list of absolute paths | at most 64 | none | the folders under which admins may register a dataset [without a copy](../how-to/datasets.md#register-a-folder-in-place); the dataset's tenant can then read what is in it",
        checkpoint_bytes: "size | up to 1 PiB | 1 TiB | the largest [checkpoint](../how-to/checkpoints.md) of an attempt at this cluster",
        checkpoint_files: "number | 1 to 1000000 | 1000000 | the most files and symlinks in such a checkpoint",
        output_bytes: "size | up to 1 PiB | 2 GiB | the most bytes of outputs kept of an attempt at this cluster; named outputs and kept folders may reach `checkpoint_bytes` if that is larger",
        output_files: "number | 1 to 1000000 | 100000 | the most files and symlinks among those outputs; named outputs and kept folders may reach `checkpoint_files` if that is larger",
        cache_bytes: "size | up to 1 PiB | a quarter of the disk, at least 10 GiB | the size of the cache, which holds datasets fetched for jobs and files that no job needs any more; the least recently used are evicted first",
        cache_time: "duration | 1 s to 1 year | 7 days | how long cached files are kept after their last use; they go sooner if the disk is nearly full",
        tcp: "true or false | | `true` | whether this peer listens and connects on TCP for files and for inference requests between peers; with `false` they use the slower UDP links, and peers without UDP cannot connect to this one",
        udp_rate: "size per second | 64 KiB to 1 GiB | 16 MiB | the peer's total rate for file transfers inside its links, which are used when a transfer cannot open a TCP connection of its own",
        key_file: "absolute path | 32 to 4,096 bytes | none | a file of random bytes, under which stored files are [encrypted](../how-to/storage.md#change-the-key-of-encrypted-files); the peer does not start if it has encrypted files and this is not their key",
    }
    BANDWIDTH "bandwidth" for c: BandwidthConfig {
        total(quota(c.total)): "rate | 64 KiB to 1 TiB | unlimited | the quota for all of this peer's transfers together",
        link(quota(c.link)): "rate | 64 KiB to 1 TiB | unlimited | the quota for the link to each other peer",
        tenant(quota(c.tenant)): "rate | 64 KiB to 1 TiB | unlimited | the quota for each tenant, over all of this peer's links",
        links(each(&c.links, quota)): "table of rates | at most 1024 | none | quotas by the other peer's name, which replace `link`",
        tenants(each(&c.tenants, quota)): "table of rates | at most 1024 | none | quotas by tenant, which replace `tenant`",
    }
    HISTORY "history" for c: HistoryConfig {
        fine: "duration | 1 s to 3650 days | 30 days | the age at which history is reduced in detail and compressed",
        keep: "duration | 1 s to 3650 days | 400 days | compressed files are deleted once they are this much older than the newest one",
        bytes: "size | at least 16 MiB | 1 GiB | the most that each log's compressed files may take on this disk; beyond it the oldest move to `archive`, or are deleted if they cannot",
        archive: "`s3://BUCKET/PREFIX` | a bucket of an `[[s3]]` section without `tenants = \"*\"` | none | where compressed files move to",
        archive_after: "duration | 1 s to 3650 days | 90 days | the age at which they move there",
    }
    INGRESS "ingress" for c: IngressConfig {
        listen: "address | | none; the port is 7430 | where callers connect, with plain HTTP on a loopback address and TLS on any other",
        certificate: "absolute path | | a [self-signed one](../how-to/ingress.md#trust-the-certificate) | the certificate chain in PEM; it turns TLS on even on loopback, and is read again every minute",
        key: "absolute path | | the file of `certificate` | the certificate's private key in PEM",
        connections: "number | 1 to 1000000 | 16384 | the most connections of callers at once; the [limit on open files](../how-to/ingress.md#limits) may lower it",
        buffer_bytes: "size | 1 KiB to 64 GiB | 256 MiB | the memory for the bodies of all requests that have no response yet",
    }
    SERVICES "services" for c: ServicesConfig {
        domain: "host name | | none | the service NAME is also reached at [`NAME.DOMAIN`](../how-to/ingress.md#choose-a-service), which browsers need; use the names below it for nothing else",
        allow_public: "true or false | | `false` | whether services with `public: true` need no key at this peer",
    }
    HEALTH "health" for c: HealthConfig {
        command: "text | at most 4096 bytes | none | a line for `/bin/sh` that checks the node `$STARLING_NODE`, run on the peer's machine",
        every: "duration | 100 ms to 1 day | 1 min | the time between two checks of a node",
        timeout: "duration | 100 ms to 1 h | 30 s | a check that takes longer is killed, and the node keeps its state",
        max_share(milli(c.max_share_milli)): "number | 0 to 1 | 0.25 | the fraction of the nodes that may be cordoned automatically; above 0, at least one node may be",
        failed_jobs: "number | 2 to 16, or 0 | 3 | how many different jobs must fail on a node and succeed elsewhere; 0 ignores failed jobs",
        return_after: "duration | 0 s to 30 days | 10 min | how long a node stays cordoned after failed jobs or a GPU fault, before a check can bring it back",
        conditions: "list of text | at most 64 | `FAIL`, `KernelDeadlock`, `ReadonlyFilesystem` | the Kubernetes node conditions, or Slurm node states and features, that mean a bad node",
        network_conditions: "list of text | at most 64 | none | the same for a degraded network",
    }
    SAMPLING "sampling" for c: SamplingConfig {
        every(or(c.every, "never")): "duration or `never` | 100 ms to 1 h | 10 s | the time between two samples; `never` also ignores the metrics that jobs report",
        idle_after(or(c.idle_after, "never")): "duration or `never` | 1 s to 30 days | 30 min | a job gets a warning once one of its GPUs has been idle for so long",
    }
    SCHEDULE "schedule" for c: ScheduleConfig {
        weights(each(&c.weights, milli)): "mapping, tenant to number | at most 1024; 0.001 to 1000 | 1 each | fair-share weights; a tenant with weight 2 gets twice as much as one with weight 1",
        half_life: "duration | 1 min to 1 year | 1 day | the half-life of a tenant's past usage in fair share",
        preemption: "true or false | | `true` | lets jobs preempt preemptible jobs of lower priority",
        notice: "duration | 0 s to 1 h | 30 s | the notice period of a preempted attempt: the time from its stop signal to SIGKILL",
        starve_after: "duration | 0 s to 1 day | 30 s | if the start time of the first job in the queue cannot be estimated, nodes are held for it after this long",
        drain_ratio(milli(c.drain_milli)): "number | 0 to 1 | 0.05 | the fraction of the mesh's GPUs that may be held for such jobs at once; the job that has waited longest is exempt from this limit",
        buffer_ratio(milli(c.buffer_milli)): "number | 0 to 0.5 | 0 | the fraction of the cluster's GPUs, rounded up, kept free for restarted and urgent jobs",
        buffer_priority: "whole number | 0 to 100 | 75 | the lowest priority that counts as urgent for that buffer",
    }
    TIMING "timing" for c: TimingConfig {
        renew_every: "duration | 100 ms to 60 s | 5 s | the interval between renewals of the cluster's lease (\"contact\")",
        rho(milli(c.rho_milli)): "fraction | 0 to 0.1 | 0.01 | the largest tolerated drift of clock rates; must be the same on all peers",
        margin: "duration | 100 ms to 5 min | 3 s | extra time for killing an attempt, added before a lease counts as expired; must be the same on all peers",
        grace: "duration | 1 s to 30 days; at least 3 `renew_every` + `margin` | 45 s for jobs that pause, and otherwise 2 min | the default for a job's `on_lost_contact.grace`",
        rehome_after: "duration | 1 s to 30 days | 10 min | how long a peer must be lost before its records are re-replicated to other peers",
        grant_for: "duration | 1 s to 10 min | 5 s | how long a capacity offer (\"grant\") stays valid",
        gossip_interval: "duration | 50 ms to 60 s | 1 s | the interval between gossip rounds in a quiet mesh, at least 15 ms per peer",
        gossip_interval_busy: "duration | 20 ms to `gossip_interval` | 200 ms | the interval while there are changes to spread, at least 5 ms per peer",
        probe_every(or(c.probe_every, "never")): "duration or `never` | 1 s to 30 days | 5 min | the shortest interval between bandwidth probes of a link; longer in a mesh of more than 16 peers",
        probe_share(milli(c.probe_share_milli)): "fraction | 0 to 0.1 | 0.005 | the fraction of a link's time that probes may use",
    }
    ALERTS "alerts" for c: AlertsConfig {
        notify_after: "duration | 0 s to 1 h | 30 s | how long an incident must last before a notification is sent",
        recover_after: "duration | 1 s to 1 h | 10 s | how long a condition must be absent before its incident is resolved",
        stagger: "duration | 1 s to 10 min | 15 s | peers take turns to send a notification, and each waits this long for the one before it",
        for(some(&BTreeMap::from_iter(c.holds.iter().map(|(kind, span)| (kind.as_str(), *span))))): "table, duration by kind | 0 s to 1 day | depends on the kind | how long a condition must hold before it becomes an incident",
        contact_age: "duration | 1 s to 1 h | 30 s | `contact` fires when the lease has not been renewed for this long, and for at least twice `timing.renew_every`",
        disk_low: "size | up to 1 PiB | 1 GiB | `disk` fires when less space is free",
        commit: "duration | 1 ms to 1 min | 500 ms | `disk-slow` fires when the p99 commit time is higher",
        certificate: "duration | 0 s to 400 days | 3 days | `certificate` fires when the peer's certificate expires sooner and less than a sixth of its lifetime is left",
        link_loss(milli(c.link_loss_milli)): "fraction | 0 to 1 | 0.05 | `link` fires when packet loss is higher",
        link_use(milli(c.link_use_milli)): "fraction | 0 to 1 | 0.8 | `link-busy` fires when traffic exceeds this fraction of the fastest link's bandwidth",
        schedule: "duration | 10 ms to 1 day | 10 s | `schedule-slow` fires when the p95 time to placement is higher",
        start: "duration | 10 ms to 1 day | 5 min | `start-slow` fires when the p95 time from admission to start is higher",
        lost(milli(c.lost_milli)): "fraction | 0 to 1 | 0.05 | `attempts-lost` fires when a larger fraction of attempts is lost with a cluster",
        service_errors(milli(c.service_errors_milli)): "fraction | 0 to 1 | 0.05 | `service-errors` fires when a larger fraction of a service's requests fails or is rejected",
        gpus_used(milli(c.gpus_used_milli)): "fraction | 0 to 1 | 0.3 | `gpus-idle` fires when GPU use is lower although jobs are waiting",
        quota(milli(c.quota_milli)): "fraction | 0 to 1 | 0.9 | `quota` fires when one cluster uses a larger fraction of a tenant's quota",
        webhooks(notifiers(c, "url")): "",
        commands(notifiers(c, "run")): "",
    }
    WEBHOOKS "webhooks" {
        name: "text | 1 to 128 of `A-Za-z0-9._-` | required | peers that have a notifier of the same name share it, and only one of them sends each notification",
        url: "`http://` or `https://` | up to 2048 characters | required | where notifications are posted",
        format: "word | `starling`, `slack`, `alertmanager` | `starling` | the [body of a notification](../how-to/alerts.md#notify-slack-or-alertmanager)",
        headers: "table | at most 16 | none | additional HTTP headers",
        ca: "absolute path | | the system's certificates | CA certificates (PEM) for verifying the server",
        severity: "word | `info`, `warning`, `critical` | `warning` | the lowest severity that is sent",
        kinds: "text or list | kinds of alerts | all | the kinds of incidents that are sent",
        timeout: "duration | 100 ms to 5 min | 10 s | the timeout of one request",
    }
    COMMANDS "commands" {
        name: "text | 1 to 128 of `A-Za-z0-9._-` | required | as for webhooks",
        run: "list | program (absolute path) and up to 63 arguments | this or `shell` | the program reads the notification from standard input, and exits with 0 once it has delivered it",
        shell: "text | up to 4096 bytes | this or `run` | the same, as a command line for `/bin/sh`",
        severity: "word | `info`, `warning`, `critical` | `warning` | as for webhooks",
        kinds: "text or list | kinds of alerts | all | as for webhooks",
        timeout: "duration | 100 ms to 5 min | 10 s | the program is killed after this long",
    }
    SHUTDOWN "shutdown" for c: ShutdownConfig {
        deadline: "duration | 1 s to 1 h | 30 s | the longest time from SIGTERM until the peer exits",
        jobs(match c.jobs { ShutdownJobs::Leave => "leave", ShutdownJobs::Move => "move" }): "word | `leave`, `move` | `leave` | `leave` keeps attempts running under their supervisors until the peer is back; `move` stops them gracefully so that they run elsewhere",
        notice: "duration | 0 s to 1 h | 30 s | the notice period of an attempt that is stopped: the time from its stop signal to SIGKILL",
    }
    CERTIFICATE "certificate" for c: CertificateConfig {
        lifetime: "duration | 10 min to 400 days | 30 days | the validity of a peer's certificate, which is renewed after two thirds of it",
    }
    LOCAL "local" for c: LocalBackendConfig {
        container_runtime: "absolute path | | podman or docker from PATH | the program that runs container images",
        cgroups: "true or false | | `true` | puts each attempt in its own cgroup where the system allows it",
    }
    ISOLATION "isolation" for c: IsolationConfig {
        mode(word(&isolation::MODES, c.mode)): "word | `auto`, `required`, `off` | `auto` | `auto` confines jobs as far as the machine allows and warns about the rest; `required` runs jobs only with full isolation; `off` also turns off the allow-list",
        method(word(&isolation::METHODS, c.method)): "word | `auto`, `namespaces`, `landlock` | `auto` | the kernel feature to use; `auto` prefers namespaces",
        hide: "absolute paths | at most 64 | none | files and folders that no job may open, besides the state folder and the credential files that this configuration names",
        paths: "absolute paths | at most 64 | none | in a mesh with users: the host folders that jobs may write to, and that image jobs may mount; a last component `{tenant}` gives each tenant its own",
        read_only_paths: "absolute paths | at most 64 | none | in a mesh with users: the same for reading only",
        users: "table of names | at most 4096 | none | in a mesh with users, if the peer runs as root: the account that runs each tenant's jobs, such as `{ vision = \"ada\" }`",
        first_uid: "number | 1000 to 2147483647 | 1900000000 | in the same case: the first user id for tenants without an account",
        uid_count: "number | 1 to 2147483647 | 10000000 | the number of such ids",
    }
    SLURM "slurm" for c: SlurmBackendConfig {
        shared: "absolute path | | `slurm` in the state folder | a folder that the login node and all compute nodes see under the same path",
        bin: "absolute path | | PATH | the folder that contains Slurm's commands",
        conf: "absolute path | | the peer's own `SLURM_CONF` | the value of `SLURM_CONF` for those commands",
        rest: "`unix:/path`, `http://host:port` or `off` | | a socket in a standard location, else none | the address of slurmrestd; without it the peer uses Slurm's commands",
        token: "absolute path | | none | a file with a JWT for slurmrestd over TCP, as printed by `scontrol token`",
        partition: "text | up to 255 characters | offers all partitions visible to the user, and submits to one that has the granted nodes | comma-separated partitions whose nodes are offered, and to which jobs go unless they name a partition",
        account: "text | up to 255 characters | Slurm's default | the account for jobs that do not name one; with `tenants`, for every job whose tenant has none",
        qos: "text | up to 255 characters | Slurm's default | the quality of service for jobs that do not name one; with `tenants`, for every job whose tenant has none",
        tenants(some(&c.access.tenants)): "",
        submit_as(word(&slurm_access::SUBMIT_AS, c.access.submit_as)): "word | `peer`, `sudo`, `jwt` | `peer` | whether batch jobs belong to the peer's user or to [their real users](../how-to/slurm-users.md#submit-as-the-real-user); `sudo` and `jwt` need `shared`, and `jwt` needs `rest` and `token`",
        users(some(&c.access.users)): "table | at most 4096 | none | maps the user who submitted a job to a Unix user, such as `ada = \"alovelace\"` or `\"sso:bob\" = \"bob\"`; never `root`",
        options(some(&c.options)): "table | at most 64 | none | default `sbatch` options by long name; an empty value passes a flag",
        gpu_names(some(&c.gpu_names)): "table | at most 64 | none | maps ambiguous GRES types to GPU models, such as `a100 = \"A100-80G\"`",
        interval: "duration | 200 ms to 10 min | 2 s | how often the peer lists Slurm's jobs; it backs off while Slurm does not answer",
        switch_wait(or(c.switch_wait, "off")): "duration or `\"off\"` | 1 s to 1 day | 1 min | how long a gang waits for [nodes under one switch](../how-to/distributed-training.md#keep-ranks-in-one-rack) before it takes any",
        pending_max: "duration | 1 s to 30 days | 1 h | a placed attempt that stays pending in Slurm for longer is withdrawn, once [another cluster has room](../how-to/site-queues.md#limits)",
        guard_listen: "address:port, TCP | | `0.0.0.0:0` | where supervisors (\"guards\") on compute nodes connect to the peer; port 0 picks a free port and reuses it after a restart",
        guard_host: "[address](#addresses) | | the host name | the name or address at which compute nodes reach the peer",
        notice_signal: "word | `TERM`, `USR1`, `USR2`, `HUP`, `INT`, `CONT` | `TERM` | the stop signal, which asks a job to save and exit",
        apptainer: "absolute path or `off` | | `apptainer` or `singularity` in PATH | the program that [runs images](../how-to/slurm.md#container-images); the compute nodes need it under the same path",
    }
    SLURM_TENANTS "slurm.tenants" for c: SlurmTenant {
        account: "text | up to 255 characters | `slurm.account` | the account of the tenant's jobs",
        qos: "text | up to 255 characters | `slurm.qos` | their quality of service",
        user: "text | a Unix user other than `root` | none | their Unix user if `slurm.users` does not list the submitter",
    }
    KUBERNETES "kubernetes" for c: KubernetesBackendConfig {
        kubeconfig: "absolute path | | `KUBECONFIG`, `~/.kube/config`, or the pod's service account | the kubeconfig file; `--kubeconfig` overrides it",
        context: "text | up to 255 characters | the current one | context of the kubeconfig",
        namespace: "Kubernetes name | | the context's, or this pod's | the namespace in which jobs run; `--namespace` overrides it",
        image: "text | up to 255 characters | none | the image for jobs that name none; without it, such jobs do not start at this cluster",
        guard_image: "text | up to 255 characters | none | an image whose entry point is the `starling` binary; without it, pods run without a supervisor (\"guard\")",
        queue: "Kubernetes name | | none | the Kueue LocalQueue to use, if Kueue is installed",
        pod_groups: "true or false | | `true` | schedules multi-node jobs as PodGroups if Volcano or the coscheduling plugin is installed",
        scheduler: "Kubernetes name | | the default scheduler, or Volcano for its PodGroups | `schedulerName` of pods",
        priority_class: "Kubernetes name | | none | `priorityClassName` of pods",
        runtime_class: "Kubernetes name | | none | `runtimeClassName` of pods",
        service_account: "Kubernetes name | | none | the service account of jobs' pods; without it, they get no API token",
        tenants(some(&c.tenants)): "",
        pod_template: "absolute path | at most 64 KiB | none | a YAML or JSON [pod template](../how-to/kubernetes-pods.md#customise-pods) that is merged into every job's pods",
        gpu_pod_template: "absolute path | at most 64 KiB | none | a second template, which is merged in as well if the job has GPUs",
        volumes(super::kubernetes::volumes::write(&c.volumes)): "",
        allow(super::kubernetes::allow::write(&c.allow)): "",
        default_memory: "size | more than 0 | 4 GiB | the memory limit of a job that states none, used only if a ResourceQuota demands a limit",
        pull_secrets(some(&c.pull_secrets)): "Kubernetes names | at most 64 | none | image pull secrets",
        node_selector(some(&c.node_selector)): "table | at most 64 | all nodes | restricts jobs to nodes with these labels",
        tolerations(some(&c.tolerations)): "list of `key` or `key=value`, optionally followed by `:NoSchedule` or `:NoExecute` | at most 64 | none | node taints that pods tolerate; GPU taints are always tolerated",
        gpu_names(some(&c.gpu_names)): "table | at most 64 | none | maps ambiguous product labels or resource names to GPU models",
        interval: "duration | 200 ms to 10 min | 2 s | how often the peer checks the cluster; it backs off while the API server does not answer",
        topology_label: "label key | at most 63 characters | none | the node label that names a rack or switch; a gang [prefers nodes that share its value](../how-to/distributed-training.md#keep-ranks-in-one-rack)",
        pending_max: "duration | 1 s to 30 days | 1 h | a placed attempt that stays pending for longer is withdrawn; one that only lacks room stays until [another cluster has some](../how-to/site-queues.md#limits)",
        pull_max: "duration | 1 s to 30 days | 30 min | an attempt whose image pull takes longer is withdrawn and placed again",
        handover_max: "duration | 1 s to 1 day | 5 min | how long a pod that is being deleted, or that has lost its lease, may take to hand its checkpoints to the peer",
        shared_claim(c.shared_volume.clone().unzip().0): "Kubernetes name | | none | a PersistentVolumeClaim that holds the peer's trees; pods [mount datasets](../how-to/kubernetes-pods.md#datasets) from it instead of copying them",
        shared_path(c.shared_volume.clone().unzip().1): "absolute path | | none | the folder at which the peer sees the root of that volume; set it together with `shared_claim`",
        guard_listen: "address:port, TCP | | `0.0.0.0:0` | where supervisors in pods connect to the peer; port 0 picks a free port and reuses it after a restart",
        guard_host: "[address](#addresses) | | this pod's address, else the host name | name or address at which pods reach the peer",
    }
    KUBERNETES_TENANTS "kubernetes.tenants.NAME" for c: KubernetesTenant {
        namespace: "Kubernetes name | | `kubernetes.namespace` | the namespace in which the tenant's jobs run",
        service_account: "Kubernetes name | | none if `namespace` is set, else `kubernetes.service_account` | the service account of the tenant's pods; without one, they get no API token",
    }
    KUBERNETES_VOLUMES "kubernetes.volumes.NAME" {
        claim: "Kubernetes name | | none | a PersistentVolumeClaim in the job's namespace",
        host_path: "absolute path | | none | a folder that exists on every node",
        secret: "Kubernetes name | | none | a Secret in the job's namespace",
        config_map: "Kubernetes name | | none | a ConfigMap in the job's namespace",
        path: "absolute path | not `/` or `/starling*` | required | where the job sees the volume",
        read_only: "true or false | | `false` | mounts the volume read-only",
        tenants: "name or list | 1 to 64 | all | the tenants that may use the volume",
    }
    KUBERNETES_ALLOW "kubernetes.allow.NAME" {
        tenants: "name or list | 1 to 64 | required | the tenants to whom the rule applies, or `\"*\"` for all",
        read_only: "true or false | | `false` | its claims, host paths and NFS exports must be mounted with `readOnly: true`",
        claims: "name or list | at most 64 | none | PersistentVolumeClaims in the job's namespace",
        secrets: "name or list | at most 64 | none | Secrets there, as volumes or variables",
        config_maps: "name or list | at most 64 | none | ConfigMaps there, as volumes or variables",
        host_paths: "name or list | at most 64 | none | paths on nodes; each must match exactly",
        nfs: "name or list | at most 64 | none | NFS exports as `SERVER:PATH`; each must match exactly",
        csi_drivers: "name or list | at most 64 | none | drivers of inline CSI volumes, with any attributes",
        storage_classes: "name or list | at most 64 | none | classes of ephemeral volumes; `default` stands for a volume that names none",
        service_accounts: "name or list | at most 64 | none | service accounts, whose token the pod then gets",
        pull_secrets: "name or list | at most 64 | none | Secrets with which images are pulled",
        resources: "name or list | at most 64 | none | extended resources other than GPUs, such as `rdma/hca`, and huge pages",
        capabilities: "name or list | at most 64 | none | Linux capabilities, such as `IPC_LOCK`",
        privileges: "name or list | at most 64 | none | `privileged`, `host_ipc`, `host_pid`, `host_network`, and `any_user` for `runAsUser`, `runAsGroup`, `fsGroup` and `supplementalGroups`",
    }
    TRACE "trace" for c: TraceConfig {
        otlp: "`http://host:port` or `https://host:port` | up to 500 characters | `OTEL_EXPORTER_OTLP_ENDPOINT`, else none | an OTLP collector (HTTP, protobuf) that receives this peer's spans at `/v1/traces`",
        ca: "absolute path | | the system's certificates | CA certificates (PEM) for verifying an HTTPS collector",
    }
    S3 "s3" for c: S3Config {
        endpoint: "`https://host[:port]` or `http://host[:port]` | | required | the store's address, without a bucket",
        region: "text | 1 to 63 characters | `us-east-1` | the store's own name for its region, which requests are signed for",
        buckets(c.scope.buckets): "name or list | 1 to 16 | required | the buckets that users may use; `team-*` matches names that start so, and `*` matches all",
        tenants(some(&c.scope.tenants)): "name or list | 1 to 32 | none | the tenants that may import from and export to these buckets, or `*` for all; without it, all tenants may, but in a mesh with users only at the request of an admin",
        read_only(c.scope.read_only): "boolean | | true only if `anonymous` | refuse exports",
        mesh_regions(c.scope.regions): "text or list | at most 8 | none | the mesh's regions in which the store keeps data; a job with `placement.regions` can use the store only if this is set and the job allows all of them",
        compliance(c.scope.compliance): "text or list | at most 8 | none | the compliance domains that the store is in",
        path_style: "boolean | | true | name the bucket in the path; false names it in the host",
        checksums: "boolean | | true | send `x-amz-checksum-sha256` with uploads; switch it off for a store that rejects the header",
        ca: "absolute path | | the system's certificates | CA certificates (PEM) for verifying the endpoint",
        credentials_file(when!(c.credentials, File { path, .. } => path)): "absolute path | at most 1 MiB | none | a file with `aws_access_key_id`, `aws_secret_access_key` and optionally `aws_session_token`",
        credentials_secret(when!(c.credentials, Secret { secret, .. } => secret)): "`TENANT/NAME` | | none | a [secret](../how-to/secrets.md#give-peers-credentials-for-registries-and-object-storage) in the format of that file",
        profile(when!(c.credentials, File { profile, .. } | Secret { profile, .. } => profile)): "text | 1 to 63 characters | `default` | the section of that file or secret",
        access_key_id(when!(c.credentials, Keys { id, .. } => id)): "text | 1 to 256 characters | none | the access key; it is never shown",
        secret_access_key(when!(c.credentials, Keys { secret, .. } => secret)): "text | 1 to 256 characters | none | its secret; it is never shown",
        anonymous(when!(c.credentials, Anonymous => true)): "boolean | | false | do not sign requests",
        instance_role(when!(c.credentials, InstanceRole(_) => true)): "boolean | | false | get keys from the EC2 metadata service (IMDSv2)",
        metadata_endpoint(when!(c.credentials, InstanceRole(endpoint) => endpoint)): "`http://host[:port]` | | `http://169.254.169.254` | that service's address; only with `instance_role`",
    }
}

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
