//! Every key of a job file, with its schema and its row of docs/reference/spec.md, and what other tools call it.
//!
//! A key without a schema is reserved, and a job that has it is refused.
//! `STARLING_WRITE_REFERENCE=1 cargo test -p starling-model reference` updates the page.

use serde_json::{Value, json};

use super::schema::*;
use crate::input::{Key, sections};
use crate::secrets::PER_JOB_MAX;
use crate::spec::files::{CHECKPOINT_COPIES_MAX, CHECKPOINTS_KEPT_MAX};
use crate::spec::limits::{GPUS_PER_NODE_MAX, LIST_MAX, NODES_MAX, RETRIES_MAX};
use crate::spec::policy::POLICIES;

/// A key of another tool, and what to write here.
pub type Familiar = (&'static str, &'static str);

macro_rules! job_keys {
    ($($keys:ident $path:literal { $($name:ident $(($schema:expr))?: $row:literal,)* })*) => {
        sections! { $($keys $path { $($name !stringify!($($schema)?).is_empty(), $row,)* })* }

        /// The name, schema and row of each key that a section accepts.
        pub(super) fn properties(section: &str) -> Vec<(&'static str, Value, &'static str)> {
            match section {
                $($path => vec![$($((stringify!($name), $schema, $row),)?)*],)*
                _ => unreachable!("there is no section {section}"),
            }
        }
    };
}

job_keys! {
    JOB "" {
        kind(words(&["TrainingJob"])): "word | `TrainingJob` | none | marks the file as a job, beside the [objects](objects.md) that are applied; it has no other effect",
        name(text()): "text | 1 to 128 of `A-Za-z0-9._-` | `job` | the job's name, which need not be unique",
        tenant(text()): "text | as `name` | the submitter's only tenant, or else `default` | the user or team that the job is accounted to, for fair share and [quotas](../how-to/quotas.md)",
        priority(of(&["integer", "string"])): "number or word | 0 to 100; `low` 25, `normal` 50, `high` 75 | 50 | jobs with a higher priority start first; a member has a [ceiling](../how-to/users.md#choose-a-role)",
        resources(mapping("resources")): "mapping | | 1 core, no GPU | what each node needs",
        nodes(count(1, NODES_MAX)): "number | 1 to 4096 | 1 | the number of nodes (ranks), which start together in one cluster (gang scheduling) and may share a machine",
        run(json!({ "type": ["string", "array"], "items": scalar() })): "text or list | at most 32 KiB | the image's entry point | a script for `/bin/sh -c`, or a program and its arguments; required unless `image` is given, or each group has its own",
        env(map_of(scalar())): "mapping | at most 256, 32 KiB in all | none | environment variables; names that [Starling sets](job-environment.md) are refused, except `LOCAL_RANK`, which an empty value unsets",
        secrets(list(PER_JOB_MAX)): "list of names | at most 32, with 32 KiB of values in all | none | the tenant's [secrets](../how-to/secrets.md) that the job gets as environment variables",
        workdir(text()): "path | at most 1024 bytes | an empty folder for each attempt | a relative path, such as `.`, is uploaded, and the job runs in a copy; it is relative to the folder in which you run `starling submit`. An absolute path must exist at the cluster. See [code and results](../how-to/code-and-results.md)",
        setup(text()): "text | at most 32 KiB together with `run` | none | a script that runs before `run`, in its own `/bin/sh`, on every node and in every attempt; if it fails, the attempt ends with code 100",
        outputs(bounded(short_or_mapping("outputs", text()))): "path, list or [mapping](#outputs) | at most 64, of 1024 bytes each | the new and changed files of a working folder that Starling made | files and folders to keep for `starling get`, relative to the working folder; no `..` and no patterns",
        code(mapping("code")): "mapping | | none | the uploaded folder; `starling submit` fills it in",
        image(text()): "text | at most 512 characters | none; the job runs on the host | the [container image](../how-to/images.md); its tag is resolved to a digest at submit",
        data(bounded(one_or_more("data"))): "name, URI, path, or a list | at most 64 | none | the datasets that the job reads; see [`data`](#data)",
        checkpoint(short_or_mapping("checkpoint", text())): "folder, list of folders, `auto`, URI or mapping | | none | where the job saves its progress, such as `./results`; see [`checkpoint`](#checkpoint)",
        communication(words(&["sync", "async", "none"])): "word | `sync`, `async`, `none` | `sync` | how the job's parts communicate; unless it is `sync`, its `groups` may run in different clusters, and its nodes do not ask for [one switch or rack](../how-to/distributed-training.md#keep-ranks-in-one-rack)",
        max_runtime(text()): "duration | 1 s to 10 years | no limit | the time limit of each attempt; setting it lets the job be backfilled",
        on_time_limit(words(&["fail", "continue"])): "word | `fail`, `continue` | `fail` | with `continue`, an attempt that reaches `max_runtime` is followed by another, if it stored a new checkpoint; not with `groups`",
        keep_queuing(of(&["boolean", "string"])): "true, false or a duration | 1 s to 30 days | `false` | the job [queues for its next attempt while it runs](../how-to/site-queues.md#keep-queuing-while-a-job-runs); a duration is its shortest useful run. It needs stored checkpoints, and no `groups`",
        stall_timeout(text()): "duration | 1 s to 10 years | none | restarts an attempt that has written no log line or checkpoint for this long, without using up a retry",
        stop_when_idle(text()): "duration | 1 s to 10 years | none | cancels the job once all of its GPUs have been idle for this long; it has no effect on a job with groups",
        notify(list(2)): "word or list | `end`, `fail` | none | sends you a [message](../how-to/alerts.md#tell-users-when-their-jobs-end) when the job ends, or only when it fails; both also send one if Starling puts it on hold",
        ends_with(of(&["integer", "string"])): "number or name | a rank below `nodes`, or one of the `groups` | none; all must exit with 0 | the job's [leader](../how-to/distributed-training.md#end-a-job-with-its-leader): when it exits with 0, the others are stopped and the job succeeds",
        retries(count(0, RETRIES_MAX)): "number | 0 to 1000 | 0 | how many times a failed attempt is retried; losing a cluster does not use up a retry (see [limits on restarts](../how-to/stops.md#limits))",
        on_lost_contact(mapping("on_lost_contact")): "mapping | | pause, then restart | failover: what happens when the job's cluster becomes unreachable",
        placement(mapping("placement")): "mapping | | anywhere | where the job may run",
        preemptible(flag()): "true or false | | `true` with a `checkpoint` or below priority 50, else `false` | whether a job of higher priority may [preempt](../how-to/scheduling.md#go-first-or-give-way) this one, which then gets its stop signal and queues again",
        warn(mapping("warn")): "mapping | | SIGTERM | the job's [stop signal](../how-to/stops.md#save-before-a-stop), which tells it to save and end",
        hold(flag()): "true or false | | `false` | stores the job without starting it until `starling job release ID`; applies to a whole array or job with groups",
        start_after(text()): "duration, or time with an offset | such as `2h` or `2030-06-01T08:00:00+02:00` | `now` | the job's [earliest start](../how-to/scheduling.md#start-later); a duration counts from the submission",
        start_by(text()): "duration, or time with an offset | at most 30 days, or such as `2030-06-01T08:00:00+02:00` | none | lets the job [wait for cheaper or cleaner electricity](../how-to/electricity.md#let-a-job-wait) until then; a duration counts from the submission",
        volumes(list(LIST_MAX)): "name or list | at most 32 | none | volumes to mount, from those that a [cluster offers](../how-to/volumes.md); the job runs only at a cluster that offers all of them to its tenant",
        mounts(entries("mounts")): "list | at most 64 | none | files that appear at paths of the job's choice; see [`mounts`](#mounts)",
        keep_home(flag()): "true or false | no mount below `~` | `false` | a job with `mounts` has the usual home folder, in place of an empty one of its own",
        shm_size(text()): "size | 1 MiB to 1 PiB | chosen by the backend | the size of `/dev/shm` in a pod or a local container; it has no effect on Slurm or without a container",
        min_driver(amount()): "version | up to four numbers | any | the oldest GPU driver that the job accepts, such as `535` or `535.104.05`; see [driver versions](../how-to/resources.md#require-a-driver-or-cuda-version)",
        min_cuda(amount()): "version | up to four numbers | any | the CUDA version that the driver must support, such as `12.4`",
        entry_point(of(&["object"])): "mapping | without `run` | none | runs the image's [entry point](../how-to/manifests.md#run-an-images-own-command): `args` replaces its default arguments, and the script `launcher` runs instead and gets it as `\"$@\"`",
        kubernetes(of(&["object"])): "mapping | | none | [what the job adds to its pods](../development/imports.md#the-kubernetes-section-of-a-job): `pod`, `hosts`, `ssh` and `success`",
        slurm(map_of(text())): "mapping | 256 characters each | the cluster's | the `account`, `qos` and `partition` [that Slurm is asked for](../how-to/environment.md#load-modules-and-choose-an-account-on-slurm); other clusters ignore them",
        job_id(text()): "text | as `name` | none | sets both the name and the idempotency key, so submitting the file again returns the same job",
        task_type(text()): "text | as `name` | none | passed to the job as `TASK_TYPE`",
        communication_mode(words(&["sync", "async", "none"])): "word | as `communication` | `sync` | an alternative to `communication`",
        gpu(mapping("gpu")): "mapping | | none | an alternative to `resources.gpus` and `resources.gpu`, written `{count, model}`",
        dataset(bounded(one_or_more("data"))): "as `data` | | none | an alternative to `data`",
        checkpoint_path(short_or_mapping("checkpoint", text())): "as `checkpoint` | | none | an alternative to `checkpoint`",
        max_runtime_seconds(at_least(1)): "number, seconds | 1 to 316224000 | no limit | an alternative to `max_runtime`",
        groups(entries("groups")): "list | at most 32 | none | [groups of nodes](../how-to/multi-cluster-jobs.md#span-several-clusters) that start together, possibly in different clusters; not allowed in an array",
        traffic(entries("traffic")): "list | at most 1024 | none | the expected traffic between groups",
        array(of(&["integer", "string"])): "count, or index list | at most 10000 indices; `%K`: 1 to 1000 | none; all, at most 1000 at a time | makes a [job array](../how-to/sweeps.md#run-an-array): `100` (indices 0 to 99), `1,5,10-20:2`, or `0-499%50` (at most 50 unfinished at a time)",
        sweep(json!({ "type": ["object", "array"], "items": of(&["object"]) })): "mapping or list | at most 10000 trials and 32 parameters; 1024 bytes for a value, 32 KiB in all | none | makes a [sweep](../how-to/sweeps.md), an array with a job for each trial: a grid such as `{lr: [1e-4, 3e-4], seed: 1..3}`, or a list with a mapping for each trial; `{lr}` in `run`, `setup` or `env` becomes the trial's value",
        after(one_or_more("after")): "job id, `any:ID`, mapping, or a list | at most 32 | none | dependencies: jobs that must finish first; see [`after`](#after)",
        connect(map_of(text())): "mapping of variables to `JOB:PORT` | at most 8 | none | each variable holds a local address that [leads to that port](../how-to/multi-cluster-jobs.md) of another job of the same submitter; `.GROUP:PORT` names a group of this job",
        reservation: "name | | | *later*: run inside a reservation",
        quota: "name | | | *later*: account to a quota",
        service: "mapping | | | makes the file an [inference service](../how-to/services.md), which `starling service apply` takes and `submit` refuses",
    }
    RESOURCES "resources" {
        gpus(amount()): "number, or `MODEL:COUNT` | 0 to 1024, or 0.01 to 0.999 | 0; 1 where `gpu` is given | GPUs per node, or a [fraction of one GPU](../how-to/resources.md#share-a-gpu) for a job with one node and no groups",
        gpu(list(LIST_MAX)): "model or list of models | at most 64 | any | acceptable GPU models, in order of preference; `40G+` stands for any with that much memory",
        cpus(amount()): "cores: `4`, `0.5`, `500m` | 0.001 to 10000 | 1 | CPU per node",
        memory(text()): "size | up to 1 PiB | 0, not counted | memory per node",
    }
    SEED_GPU "gpu" {
        count(json!({ "type": ["integer", "number"], "minimum": 0, "maximum": GPUS_PER_NODE_MAX })): "number | 0 to 1024, or 0.01 to 0.999 | 1 | GPUs per node, or a fraction of one GPU",
        model(list(LIST_MAX)): "model or list of models | at most 64 | any | acceptable GPU models",
    }
    DATA "data" {
        uri(text()): "name, `NAME@VERSION`, `job:ID`, URI or absolute path | at most 1024 characters | required | the dataset",
        size(text()): "size | up to 1 EiB | as declared by the clusters that have it | the size of a dataset that is not stored",
        stage(json!({ "anyOf": [words(&["wait", "stream", "follow", "split"]), { "type": "boolean", "const": false }] })): "word | `wait`, `stream`, `follow`, `split` | `wait` | for a stored dataset: `wait` copies it while the job queues, `stream` starts the job at once, `follow` also brings new versions, and `split` gives it to only one of the job's groups; `false` is the same as `wait`",
    }
    CHECKPOINT "checkpoint" {
        path(list(LIST_MAX)): "relative folders, URI or absolute path | at most 16 folders, of 1024 characters each | `auto` | where the job saves. Folders may not overlap, or be the whole working folder. Storage of your own must be reachable from every cluster where the job may run. For a container on the local backend, the path is mounted, and created as a folder if it is missing",
        every(text()): "duration or `auto` | 1 s to 10 years | 5 min, or none with storage of your own | the intended interval between checkpoints, passed in seconds as `STARLING_CHECKPOINT_EVERY`. Starling takes a snapshot this often if the job has finished a new save. With `auto`, Starling [chooses the interval](../how-to/checkpoints.md#change-the-interval)",
        copies(count(1, CHECKPOINT_COPIES_MAX)): "number | 1 to 3 | 2 | how many clusters store each checkpoint; not with storage of your own",
        keep(count(1, CHECKPOINTS_KEPT_MAX)): "number | 1 to 8 | 3 | how many durable checkpoints are kept, besides the last committed one; not with storage of your own. With 1, there is none to fall back to",
        shards(list(LIST_MAX)): "pattern or list of patterns | at most 16, of 255 bytes each | none | the names of the files that [only one node needs](../how-to/distributed-training.md#save-checkpoints-on-several-nodes), such as `rank-{gpu}.pt`; not with storage of your own",
        to(text()): "`s3://BUCKET/PREFIX` | a prefix of at most 768 bytes | none | also [export](../how-to/object-storage.md#export-outputs-and-checkpoints) them to `PREFIX/JOB/ATTEMPT/checkpoint-N/`; not with storage of your own",
    }
    LOST_CONTACT "on_lost_contact" {
        grace(text()): "duration or `never` | 1 s to 30 days | the peer's `timing.grace`, after which the job [is paused](../explanation/failures.md) | how long the attempt may keep running after its cluster last renewed its lease. A job that sets it is then stopped. With `never`, it keeps running, and only `starling job confirm-lost ID` starts another attempt",
        then(words(&["restart", "fail"])): "word | `restart`, `fail` | `restart` | whether the job then restarts on another cluster or fails",
    }
    WARN "warn" {
        signal(text()): "word | `TERM`, `USR1`, `USR2`, `HUP`, `INT`, `QUIT` | `TERM` | the signal to send in place of SIGTERM",
        command(text()): "script | at most 4 KiB | none | a script that `/bin/sh` runs as the stop signal, in the job's folder and environment, with the job's process id in `STARLING_PID`; its output is discarded, and it is killed when the job ends",
        before(text()): "duration | 1 s to 1 d | none | how long before `max_runtime` the stop signal comes; it comes equally early before a lease expires, but by at most half the grace period",
        to(words(&["program", "all"])): "word | `program`, `all` | `program` | whether the signal spares a program's helpers, such as DataLoader workers, or reaches every process",
    }
    CODE "code" {
        tree(text()): "text | 64 hexadecimal digits | required | the id of the uploaded tree",
        files(count(0, u32::MAX)): "number | | required | how many files and symbolic links it has",
        bytes(at_least(0)): "number, bytes | | required | the size of its files together",
    }
    OUTPUTS "outputs" {
        paths(list(LIST_MAX)): "path or list | at most 64, of 1024 bytes each | the new and changed files of an uploaded folder | files and folders to keep",
        to(text()): "`s3://BUCKET/PREFIX` | a prefix of at most 768 bytes | none | also [export](../how-to/object-storage.md#export-outputs-and-checkpoints) them to `PREFIX/JOB/ATTEMPT/`",
    }
    MOUNTS "mounts" {
        at(text()): "path | at most 1024 bytes; no `..`; not in `/proc`, `/sys` or `/dev` | required | the destination: absolute, below `~`, or relative to the working folder",
        upload(text()): "path | | none | a file or folder of the submitting machine. It is uploaded with the code, and each node gets a copy",
        data(text()): "name, `NAME@VERSION` or `s3://` address | | none | a [stored dataset](../how-to/datasets.md), read-only. `starling submit` [imports](../how-to/object-storage.md#import-a-dataset) an address first",
        file(text()): "name | | none | if `data` holds only this file, the file appears in place of the folder; `starling submit` sets it for one S3 object",
        folder(text()): "relative path | | none | a folder in the working folder, which can be an output. It starts as a copy of `data`, or empty if `starling submit` finds no such dataset or objects. An `s3://` address with over 1 GiB is mounted read-only instead",
        copy(flag()): "true or false | | `false` | gives each node a writable copy of `data`",
    }
    AFTER "after" {
        job(text()): "job id | an id, its first 4 or more characters, a name, a [job number](../how-to/slurm-clients.md#change-a-job), or `ID.7` (job 7 of an array) | | the job to wait for, which must already exist",
        on(words(&super::array::WORDS.map(|(word, _)| word))): "word | `ok`, `fail`, `any`, `each` | `ok` | the required result: `ok` is success with a complete, stored result, `fail` is failure or cancellation, and `any` is either. Any other result cancels this job. With `each`, the jobs of an array wait for `ok` [index by index](../how-to/pipelines.md#chain-arrays-index-by-index)",
    }
    PLACEMENT "placement" {
        policy(words(&POLICIES.map(|(name, _)| name))): "word | `balanced`, `data-first`, `cheapest`, `fastest`, `spread`, `green` | `balanced` | how eligible clusters are ranked",
        regions(list(LIST_MAX)): "text or list | at most 64 | any | allowed regions",
        clusters(list(LIST_MAX)): "peer name or list | at most 64 | any | allowed clusters",
        labels(map_of(text())): "mapping | at most 64 | none | labels that the cluster must have",
        zones(list(LIST_MAX)): "text or list | at most 64 | any | allowed zones",
        price_max(of(&["number"])): "number, USD per GPU hour | 0 to 1000 | no cap | excludes clusters and [rented machines](../how-to/on-demand.md#see-what-they-cost) with a higher price",
        compliance(list(LIST_MAX)): "text or list | at most 64 | none | compliance domains, all of which the cluster must belong to",
        within(words(&["rack", "switch"])): "word | `rack`, `switch` | anywhere in the cluster | all nodes [must be in one rack](../how-to/distributed-training.md#keep-ranks-in-one-rack), or under one switch, which means the same",
        block(count(1, NODES_MAX)): "number | 1 to 4096, and a divisor of `nodes` | 1 | each block of this many consecutive nodes [must be in one rack](../how-to/distributed-training.md#keep-ranks-in-one-rack)",
    }
    GROUPS "groups" {
        name(text()): "text | as the job's `name` | required | the group's name, unique in the job",
        nodes(count(1, NODES_MAX)): "number | 1 to 4096, in all groups together | 1 | the number of nodes",
        resources(mapping("resources")): "mapping | | as the job's | what each of its nodes needs",
        run(json!({ "type": ["string", "array"], "items": scalar() })): "text or list | as the job's `run` | the job's | the group's own command; the job's `setup` runs before it",
        image(text()): "text | as the job's `image` | the job's | the group's own container image",
        env(map_of(scalar())): "mapping | as the job's `env` | none | variables that are added to the job's, or replace them",
    }
    TRAFFIC "traffic" {
        from(text()): "name of a group | | required | one of the two groups",
        to(text()): "name of a group | | required | the other group",
        rate(text()): "size | up to 1 PiB | required | bytes per second between them, in both directions together",
    }
}

pub(super) const FAMILIAR_JOB: &[Familiar] = &[
    ("num_nodes", "write nodes"),
    ("ntasks", "write nodes (one rank per node starts)"),
    ("artifacts", "write outputs: a list of paths"),
    ("results", "write outputs: a list of paths"),
    ("envs", "write env"),
    ("environment", "write env"),
    ("secret", "write secrets: a list of names"),
    ("commands", "write run: a script, or a list of program and arguments"),
    ("command", "write run: a script, or a list of program and arguments"),
    ("cmd", "write run: a script, or a list of program and arguments"),
    ("args", "write run: a list of program and arguments"),
    ("script", "write run"),
    ("entrypoint", "write run: a list of program and arguments"),
    ("working_dir", "write workdir"),
    ("chdir", "write workdir"),
    ("file_mounts", "write workdir to upload a folder, or mounts"),
    ("cuda", "write min_cuda: \"12.4\""),
    ("driver", "write min_driver: \"535\""),
    ("storage", "write data: a list of URIs"),
    ("datasets", "write data: a list of URIs"),
    ("accelerators", "write resources: {gpus: \"A100-80G:8\"}"),
    ("gpus", "write resources: {gpus: 8}"),
    ("gpus_per_node", "write resources: {gpus: 8}"),
    ("gres", "write resources: {gpus: \"A100-80G:8\"}"),
    ("cpus", "write resources: {cpus: 4}"),
    ("cpus_per_task", "write resources: {cpus: 4}"),
    ("mem", "write resources: {memory: 16G}"),
    ("memory", "write resources: {memory: 16G}"),
    ("partition", "write placement: {clusters: […]} or {labels: {…}}"),
    ("constraint", "write placement: {labels: {…}}"),
    ("qos", "write priority"),
    ("account", "write tenant"),
    ("user", "write tenant"),
    ("project", "write tenant"),
    ("job_name", "write name"),
    ("time", "write max_runtime: 24h"),
    ("timeout", "write max_runtime: 24h"),
    ("max_duration", "write max_runtime: 24h"),
    ("retry", "write retries: a number"),
    ("max_restarts", "write retries: a number"),
    ("job_recovery", "write retries and on_lost_contact"),
    ("requeue", "write retries and on_lost_contact"),
    ("regions", "write placement: {regions: […]}"),
    ("region", "write placement: {regions: […]}"),
    ("clusters", "write placement: {clusters: […]}"),
    ("cluster", "write placement: {clusters: […]}"),
    ("labels", "write placement: {labels: {…}}"),
    ("node_selector", "write placement: {labels: {…}}"),
    ("policy", "write placement: {policy: …}"),
    ("cloud", "there are clusters, not clouds: see placement"),
    ("backends", "there are clusters, not clouds: see placement"),
    ("use_spot", "write preemptible: true"),
    ("spot_policy", "write preemptible: true"),
    ("dependency", "write after: {job: ID, on: ok}"),
    ("begin", "write start_after: 2h"),
    ("depends_on", "write after: ID"),
    ("array_size", "write array: 0-99"),
    ("max_price", "write placement: {price_max: …}"),
    ("grace", "write on_lost_contact: {grace: 2m}"),
    ("type", "remove it: every document is one job"),
    (
        "apiversion",
        "Kubernetes Jobs are read by `starling submit`, not by the API: see docs/how-to/import-jobs.md",
    ),
    (
        "apiVersion",
        "Kubernetes Jobs are read by `starling submit`, not by the API: see docs/how-to/import-jobs.md",
    ),
    ("metadata", "Kubernetes Jobs are read by `starling submit`, not by the API; here write name"),
    ("spec", "Kubernetes Jobs are read by `starling submit`, not by the API: see docs/how-to/import-jobs.md"),
];
pub(super) const FAMILIAR_RESOURCES: &[Familiar] = &[
    ("accelerators", "write gpus: \"A100-80G:8\""),
    ("accelerator", "write gpus: \"A100-80G:8\""),
    ("gpu_model", "write gpu"),
    ("gpu_count", "write gpus"),
    ("count", "write gpus"),
    ("model", "write gpu"),
    ("cpu", "write cpus"),
    ("mem", "write memory: 16G"),
    ("ram", "write memory: 16G"),
    ("nodes", "write nodes at the top level"),
    ("use_spot", "write preemptible: true at the top level"),
    ("region", "write placement: {regions: […]} at the top level"),
    ("cloud", "there are clusters, not clouds: see placement"),
    ("infra", "there are clusters, not clouds: see placement"),
    ("instance_type", "write gpus, cpus and memory: there are no instance types"),
    ("disk_size", "disk is not counted"),
    ("disk", "disk is not counted"),
    ("shm_size", "write shm_size at the top level"),
    ("min_cuda", "write min_cuda at the top level"),
    ("min_driver", "write min_driver at the top level"),
    ("image_id", "write image at the top level"),
    ("limits", "write gpus, cpus and memory: there are no separate requests and limits"),
    ("requests", "write gpus, cpus and memory: there are no separate requests and limits"),
];
pub(super) const FAMILIAR_PLACEMENT: &[Familiar] = &[
    ("region", "write regions"),
    ("cluster", "write clusters"),
    ("zone", "write zones"),
    ("node_selector", "write labels"),
    ("max_price", "write price_max"),
    ("affinity", "write labels"),
    ("rack", "write within: rack"),
    ("segment", "write block"),
];
pub(super) const FAMILIAR_CHECKPOINT: &[Familiar] = &[
    ("uri", "write path"),
    ("dir", "write path"),
    ("interval", "write every: 10m"),
    ("frequency", "write every: 10m"),
    ("replicas", "write copies"),
];
