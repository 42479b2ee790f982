//! Every cause with its code, whose fault it is, what it means and what to do about it.

use super::Fault;

macro_rules! causes {
    ($($name:ident, $code:literal, $fault:ident, $meaning:literal, $remedy:literal;)*) => {
        /// Why a job waits, pauses, stops or cannot start.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Cause {
            $(#[doc = $meaning] $name,)*
        }

        impl Cause {
            /// Every cause, in the order of the reference page.
            pub const ALL: &[Cause] = &[$(Self::$name,)*];

            /// The name in the API. It never changes.
            pub fn code(self) -> &'static str {
                match self { $(Self::$name => $code,)* }
            }

            /// The party that has to act.
            pub fn fault(self) -> Fault {
                match self { $(Self::$name => Fault::$fault,)* }
            }

            /// What has happened, as a whole sentence without names.
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }

            /// What to do, or whom to ask. `ID`, `TENANT` and `CLUSTER` stand for the job, its tenant and the cluster.
            pub fn remedy(self) -> &'static str {
                match self { $(Self::$name => $remedy,)* }
            }
        }
    };
}

causes! {
    // A job waits for its turn, or for something that it needs.
    Starting, "starting", Nobody,
        "Nothing is in the job's way, and it is being started.",
        "Wait a moment.";
    Queued, "claim", Nobody,
        "The job waits for its turn in the queue.",
        "Wait. `starling jobs --at CLUSTER` shows the jobs ahead of it.";
    Turn, "turn", Nobody,
        "The submitters of the job's tenant take turns, and a teammate is next.",
        "Wait. The teammate who holds the least at CLUSTER goes first.";
    Dependency, "dependency", Nobody,
        "The job waits for another job to end.",
        "Wait. `starling job show ID` lists the jobs that it waits for.";
    StartTime, "start-time", Nobody,
        "The job waits for the time that was set as its earliest start.",
        "Wait, or run `starling job set ID --start-after now`.";
    BackOff, "back-off", Nobody,
        "The job pauses between two attempts.",
        "It starts again by itself. `starling logs ID` has the output of its last attempt.";
    Deferred, "deferred", Nobody,
        "The job waits for cheaper or cleaner electricity.",
        "Wait, or submit it again without `start_by`.";
    Gathering, "gathering", Nobody,
        "The job starts only when all of its groups have room.",
        "Wait. `starling why ID --wide` shows where the groups would run.";
    MoveWaits, "move-waits", Nobody,
        "The job is being moved to a cluster that cannot take it yet.",
        "Wait, or call the move off with `starling move ID CLUSTER`.";
    CodeCopying, "code-copying", Nobody,
        "The job's code is still being copied to other clusters.",
        "Wait. `starling mesh transfers` shows the progress.";
    CodeUnavailable, "code-unavailable", Site,
        "No cluster that has the job's code can be reached.",
        "Ask the operator to start that cluster's peer, or run `starling cancel ID` and submit the job again.";
    CheckpointUnavailable, "checkpoint-unavailable", Site,
        "The job cannot get the checkpoint or the outputs from which it continues.",
        "Wait for the cluster that has them. `starling job show ID` lists the job's checkpoints.";
    DataUnavailable, "data-unavailable", Unknown,
        "One of the job's datasets was removed, is lost or cannot be reached.",
        "Store it again with `starling data put NAME FOLDER`, or bring back a cluster that has it.";
    SecretMissing, "secret-missing", Job,
        "One of the job's secrets was removed.",
        "Store it again with `starling secret set NAME --tenant TENANT`. The job then starts by itself.";
    Staging, "staging", Nobody,
        "The job's data, image or nodes are being prepared.",
        "Wait. `starling watch ID` shows the progress.";
    Quota, "quota", Nobody,
        "The job needs more than is left of its tenant's quota.",
        "Wait for the tenant's other jobs, or ask an administrator for more, as with `starling tenant set TENANT --gpus N`.";
    QuotaTooSmall, "quota-too-small", Job,
        "The job can never run under its tenant's limits.",
        "Submit a job that stays within the quota, or ask an administrator for more, as with `starling tenant set TENANT --gpus N`.";
    GpuHours, "gpu-hours", Nobody,
        "The job needs more GPU-hours than its tenant has left.",
        "Shorten it with `starling job set ID --max-runtime TIME`, or ask an administrator to run `starling tenant set TENANT --gpu-hours N`.";
    Cap, "cap", Nobody,
        "The job needs more than is left of the cluster's cap on its tenant.",
        "Wait for the tenant's other jobs there, or ask the operator of CLUSTER to raise `tenant_caps.TENANT`.";
    CapTooSmall, "cap-too-small", Job,
        "The job can never run under the cluster's cap on its tenant.",
        "Ask for fewer GPUs, or ask the operator of CLUSTER to raise `tenant_caps.TENANT`.";
    Reserved, "reserved", Nobody,
        "The GPUs that the job needs are reserved.",
        "Wait for the reservation's end. Its owner or an administrator finds it in `starling reservation list`, and can remove it.";
    GpusBusy, "gpus-busy", Nobody,
        "Too few suitable GPUs are free.",
        "Wait for running jobs to end. `starling jobs --at CLUSTER` shows the queue.";
    ShareBusy, "share-busy", Nobody,
        "No suitable GPU has the job's fraction free.",
        "Wait for running jobs to end. `starling jobs --at CLUSTER` shows the queue.";
    GpusApart, "gpus-apart", Nobody,
        "Enough GPUs are free, but not on the same nodes.",
        "Wait for running jobs to end. `starling jobs --at CLUSTER` shows the queue.";
    CpusBusy, "cpus-busy", Nobody,
        "Too few CPUs are free.",
        "Wait for running jobs to end. `starling jobs --at CLUSTER` shows the queue.";
    MemoryBusy, "memory-busy", Nobody,
        "Too little memory is free.",
        "Wait for running jobs to end. `starling jobs --at CLUSTER` shows the queue.";
    GpusKept, "gpus-kept", Nobody,
        "The free GPUs are kept for restarted and urgent jobs.",
        "Raise the job's priority with `starling job set ID --priority N`, or ask the operator to lower `schedule.buffer_ratio`.";
    OlderFirst, "older-first", Nobody,
        "No nodes are held for the job, because older jobs come first.",
        "Wait for the older jobs to start.";
    OnDemand, "on-demand", Nobody,
        "Machines are rented only if no cluster has room and the job's policy accepts their price.",
        "Wait, or submit the job again with the placement policy `fastest`.";
    MachinesStarting, "machines-starting", Nobody,
        "Machines are being started for the job.",
        "Wait. `starling node list` shows them.";

    // A job waits, because something is wrong with a cluster.
    GpusUnavailable, "gpus-unavailable", Site,
        "GPUs that the job needs are unavailable.",
        "See the reasons in `starling node list`, and ask the operator of CLUSTER.";
    MachineNotStarted, "machine-not-started", Site,
        "The provider starts no machine for the job, for example because it is full.",
        "Starling keeps trying. Ask the operator of CLUSTER to check the pool's `start` command and the provider's capacity.";
    MachineNotJoined, "machine-not-joined", Site,
        "A machine was rented for the job, but its agent did not join in time.",
        "Starling keeps trying. Ask the operator of CLUSTER to check that new machines run `starling agent` and reach the peer, or to raise the pool's `join_within`.";
    Drains, "drains", Nobody,
        "A drain keeps new jobs out.",
        "Wait, or ask the operator to run `starling cluster undrain CLUSTER`.";
    Closed, "closed", Site,
        "No new jobs are taken for now.",
        "Ask the operator of CLUSTER, for whom `starling doctor` has the details.";
    DiskHangs, "disk-hangs", Site,
        "The disk of the peer's state folder hangs.",
        "Ask the operator of CLUSTER to repair that disk. The peer then returns by itself.";
    PeerLost, "lost", Site,
        "The peer has stopped answering.",
        "Ask the operator of CLUSTER to start its peer. `starling incident list` says what becomes of its jobs.";
    PeerSuspect, "suspect", Site,
        "The peer has not answered lately.",
        "Wait a moment. If that goes on, `starling doctor` says why.";
    NodeSilent, "node-silent", Site,
        "The job's cluster has lost touch with the attempt.",
        "See `starling node list`, and ask the operator of CLUSTER.";
    NotReported, "not-reported", Site,
        "The peer has not reported its nodes and queue yet.",
        "Wait a moment. If that goes on, `starling doctor` says why.";
    Stale, "stale", Site,
        "The peer's last report is too old to act on.",
        "Wait a moment. If that goes on, `starling doctor` says why.";
    Refused, "refused", Site,
        "The request to place the job was refused.",
        "The job is offered again by itself. If that goes on, show the message to the operator of CLUSTER.";
    Rests, "rests", Site,
        "Jobs were refused or lost lately, so other clusters are preferred.",
        "Wait a moment. If that goes on, `starling doctor` says why.";

    // A cluster can never run a job. A submit is refused if that holds for all of them.
    ClusterRemoved, "cluster-removed", Job,
        "Every cluster that the job names has left the mesh.",
        "Run `starling cancel ID`, and submit the job again for another cluster.";
    Witness, "witness", Job,
        "The peer is a witness, which runs no jobs.",
        "Submit the job again for a cluster that `starling cluster list` shows with nodes.";
    NotChosen, "not-chosen", Job,
        "The job may not run, because it names other clusters.",
        "Submit it again without `--cluster`.";
    TenantNotAllowed, "tenant-not-allowed", Site,
        "The job's tenant is not allowed.",
        "Ask the operator of CLUSTER to add TENANT to `allowed_tenants`.";
    Region, "region", Job,
        "The region is not one that the job or its data allows.",
        "Submit the job again with another `placement`. `starling cluster show CLUSTER` shows what is there.";
    Zone, "zone", Job,
        "The zone is not one that the job allows.",
        "Submit the job again with another `placement`. `starling cluster show CLUSTER` shows what is there.";
    Label, "label", Job,
        "A label that the job asks for is missing or differs.",
        "Submit the job again with another `placement`. `starling cluster show CLUSTER` shows what is there.";
    Compliance, "compliance", Job,
        "The job would leave its compliance domain.",
        "Submit the job again with another `placement`. `starling cluster show CLUSTER` shows what is there.";
    OptIn, "opt-in", Job,
        "Only jobs that opt in are taken.",
        "Submit the job again with the label that `starling why ID --wide` names.";
    Pools, "pools", Job,
        "The job may not use the rented machines.",
        "Submit the job again with `--cluster CLUSTER` if it has no GPUs, or ask the operator of CLUSTER.";
    Price, "price", Job,
        "A GPU-hour costs more than the job may pay.",
        "Submit the job again with a higher price limit.";
    Partition, "partition", Job,
        "No Slurm partition suits the job.",
        "Correct the script's partition or limits, and submit it again.";
    Feature, "feature", Job,
        "No Slurm node has a feature that the job asks for.",
        "Correct the script's constraint, and submit it again.";
    GpuModel, "gpu-model", Job,
        "No GPU is of a model that the job accepts.",
        "Compare its request with `starling cluster show CLUSTER`, and submit it again with one that fits.";
    GpusPerNode, "gpus-per-node", Job,
        "No node has as many GPUs as the job needs.",
        "Compare its request with `starling cluster show CLUSTER`, and submit it again with one that fits.";
    GpusTotal, "gpus-total", Job,
        "All nodes together have too few GPUs.",
        "Compare its request with `starling cluster show CLUSTER`, and submit it again with one that fits.";
    GpuShare, "gpu-share", Job,
        "The job's fraction of a GPU is not offered.",
        "Submit it again with a whole GPU.";
    Cpus, "cpus", Job,
        "No node has as many CPUs as the job needs.",
        "Compare its request with `starling cluster show CLUSTER`, and submit it again with one that fits.";
    Memory, "memory", Job,
        "No node has as much memory as the job needs.",
        "Compare its request with `starling cluster show CLUSTER`, and submit it again with one that fits.";
    Shape, "shape", Job,
        "Too few nodes have the job's GPUs, CPUs and memory at once.",
        "Compare its request with `starling cluster show CLUSTER`, and submit it again with one that fits.";
    Rack, "rack", Job,
        "The job's nodes do not fit in the racks that it allows.",
        "Compare its request with `starling cluster show CLUSTER`, and submit it again with one that fits.";
    Driver, "driver", Job,
        "The GPU driver is older than the job needs.",
        "Submit the job again with a lower minimum, or ask the operator of CLUSTER to upgrade the driver.";
    Cuda, "cuda", Job,
        "The driver's CUDA version is older than the job needs.",
        "Submit the job again with a lower minimum, or ask the operator of CLUSTER to upgrade the driver.";
    Architecture, "architecture", Job,
        "The job's image is not built for these CPUs.",
        "Build the image for that architecture, and submit the job again.";
    NeedsImage, "needs-image", Job,
        "There is no default image, and the job names none.",
        "Submit it again with `--image`.";
    NoImages, "no-images", Site,
        "No container runtime is usable, and the job has an image.",
        "Ask the operator of CLUSTER to install or repair Podman or Docker, or Apptainer on Slurm. `starling doctor` there says what is wrong.";
    Kubernetes, "kubernetes", Job,
        "The job's pod settings need Kubernetes.",
        "Submit the job again without them.";
    PodAccess, "pod-access", Job,
        "The job's pod asks for something that its tenant is not allowed.",
        "Ask the operator of CLUSTER for a rule in `kubernetes.allow`.";
    EphemeralStorage, "ephemeral-storage", Site,
        "The job's datasets do not fit on a node's disk.",
        "Ask the operator of CLUSTER to set `node_cache` or `kubernetes.shared_claim`.";
    Volume, "volume", Site,
        "A volume that the job asks for is not offered to its tenant.",
        "Ask the operator of CLUSTER to offer it to tenant TENANT.";
    DataAbsent, "data-absent", Job,
        "A dataset that Starling cannot copy is not there.",
        "Store it with `starling data put NAME FOLDER`, and submit the job again.";
    CacheTooSmall, "cache-too-small", Site,
        "The job's datasets are larger than the cache.",
        "Ask the operator of CLUSTER to raise `data.cache_bytes`.";
    NeedsUpgrade, "needs-upgrade", Site,
        "The peer's version lacks something that the job uses.",
        "Ask the operator of CLUSTER to upgrade it.";

    // An attempt cannot start.
    ProgramMissing, "program-missing", Job,
        "The job's program does not exist at the cluster.",
        "Correct the command, and submit the job again.";
    ProgramHidden, "program-hidden", Job,
        "The job cannot find its program, and job isolation hides a folder in which it may be.",
        "Check the program's name. If it is right, ask the operator of CLUSTER to open its folder, or use an image.";
    ProgramNotExecutable, "program-not-executable", Job,
        "The job's program exists, but cannot be executed.",
        "Correct what the message names, such as a missing `chmod +x`, and submit the job again.";
    ImageMissing, "image-missing", Job,
        "The job's image does not exist.",
        "Correct the image's name or push the image, and submit the job again.";
    WorkdirMissing, "workdir-missing", Unknown,
        "The job's working directory does not exist at the cluster.",
        "Create the folder there, or submit the job again from your project without `--no-upload`, which sends a copy.";
    VolumeMissing, "volume-missing", Site,
        "A file system that the job needs is not mounted, or does not answer.",
        "Ask the operator of CLUSTER to mount it. The job then starts by itself.";
    RegistryDown, "registry-down", Site,
        "The registry of the job's image does not answer.",
        "Ask the operator of CLUSTER to check the registry. The job then starts by itself.";
    DirectoryDown, "directory-down", Site,
        "The cluster's directory of Unix users does not answer.",
        "Ask the operator of CLUSTER to check LDAP or NIS. The job then starts by itself.";
    NodesCordoned, "nodes-cordoned", Site,
        "The nodes that could run the job are cordoned or unsuitable for now.",
        "See `starling node list`, and ask the operator of CLUSTER.";
    PortTaken, "port-taken", Unknown,
        "Another program uses the replica's fixed port on that machine.",
        "Listen on `$PORT`, so that replicas can share a machine.";
    ShareUsed, "share-used", Nobody,
        "The job's tenant has its whole share of a disk or a queue.",
        "See `starling storage show`, and delete ended jobs with `starling job rm`.";
    NeedsRoom, "needs-room", Nobody,
        "The job cannot wait in the cluster's own queue, and is created there once there is room.",
        "Wait for running jobs to end.";
    StillRecording, "still-recording", Nobody,
        "The cluster is still recording the end of the job's last attempt.",
        "Wait a moment.";
    MachinesChanged, "machines-changed", Nobody,
        "The cluster's machines have just changed.",
        "Wait a moment.";
    OfferWithdrawn, "offer-withdrawn", Site,
        "The cluster gave the job back before it began.",
        "The job is tried again by itself. If that goes on, show the message to the operator of CLUSTER.";
    StartFailed, "start-failed", Unknown,
        "The cluster could not start the job.",
        "Correct what the message names, or show it to the operator of CLUSTER.";

    // An attempt is stopped, and the job runs again.
    Drained, "drained", Nobody,
        "An operator drained the job's cluster.",
        "The job runs again by itself where there is room.";
    Moved, "moved", Nobody,
        "Somebody moved the job.",
        "The job runs again by itself at its new cluster.";
    Superseded, "superseded", Nobody,
        "The job's record no longer names this attempt.",
        "See `starling job show ID` for the attempt that counts.";
    Preempted, "preempted", Nobody,
        "The job gave way to work of higher priority.",
        "The job runs again by itself. Give it a checkpoint, so that it keeps its work.";
    Reservation, "reservation", Nobody,
        "The job gave way to a reservation.",
        "The job runs again by itself. Give it a checkpoint, so that it keeps its work.";
    SiteLimit, "site-limit", Nobody,
        "The attempt reached a time limit of its cluster.",
        "The job goes on from its checkpoint by itself.";
    GroupHalted, "group-halted", Nobody,
        "The group was stopped, because another group ended or its job was cancelled.",
        "See `starling job show` for the job that it belongs to.";
    SelfRequeued, "self-requeued", Unknown,
        "The job's script asked to be requeued.",
        "The job runs again by itself.";
    Requeued, "requeued", Unknown,
        "Slurm requeued the job.",
        "The job runs again by itself.";
    SchedulerStop, "scheduler-stop", Unknown,
        "The cluster's own scheduler ended the attempt without saying why.",
        "The job runs again by itself. If that goes on, ask the operator of CLUSTER.";
    Evicted, "evicted", Site,
        "A pod of the job was evicted or deleted, or its machine was shut down.",
        "The job runs again by itself. Give it a checkpoint, so that it keeps its work.";
    DiskFull, "disk-full", Site,
        "The disk on which the job runs is full.",
        "Ask the operator of CLUSTER to free space or inodes; `starling storage show` shows what takes the space. The job then runs by itself.";
    NodeFailure, "node-failure", Unknown,
        "The job's node or GPU failed.",
        "The job runs again by itself. See `starling node list` for the node.";
    NodeRebooted, "node-rebooted", Unknown,
        "The job's machine was restarted.",
        "The job runs again by itself. If that goes on, ask the operator of CLUSTER.";
    SupervisorKilled, "supervisor-killed", Unknown,
        "The process that supervised the attempt was killed.",
        "The job runs again by itself. If that goes on, check whether the machine is short of memory.";
    LeaseExpired, "lease-expired", Unknown,
        "The job's cluster was out of contact for longer than the job's grace period.",
        "The job runs again by itself. `starling doctor` says why the cluster was out of contact.";
    Stalled, "stalled", Unknown,
        "The job wrote nothing for its `stall_timeout`.",
        "Look at `starling logs ID`, and raise `stall_timeout` if the job was healthy.";
    Interrupted, "interrupted", Unknown,
        "Something outside Starling stopped the attempt.",
        "The job runs again by itself. If that goes on, show the message to the operator of CLUSTER.";

    // A job is paused or held.
    Paused, "paused", Site,
        "The job's cluster does not answer, so its attempt is paused or lost.",
        "Ask the operator of CLUSTER to start its peer. The job goes on there, or restarts where there is room.";
    Held, "held", Nobody,
        "Somebody has put the job on hold.",
        "Run `starling job release ID`.";
    HeldAfterSetbacks, "held-after-setbacks", Unknown,
        "The job was stopped or lost so often that it may be the cause itself.",
        "See its attempts in `starling job show ID`, and then run `starling job release ID`.";
    Recovered, "recovered", Site,
        "The job's record was recovered, and the job may have run or ended on a lost cluster.",
        "Check that it no longer runs there, and then run `starling job release ID`.";

    // An attempt ends.
    ExitCode, "exit-code", Unknown,
        "The job's program exited with an error.",
        "Look at `starling logs ID`.";
    Signal, "signal", Unknown,
        "A signal ended the job's program.",
        "Look at `starling logs ID`.";
    OutOfMemory, "out-of-memory", Unknown,
        "The job was killed for lack of memory.",
        "Ask for more with `--memory`.";
    TimeLimit, "time-limit", Unknown,
        "The job reached its time limit.",
        "Raise `max_runtime`, or go on with `starling resume ID`.";
    Cancelled, "cancelled", Nobody,
        "Somebody cancelled the job.",
        "Submit it again, or go on with `starling resume ID`.";
    ClusterLost, "cluster-lost", Unknown,
        "The attempt was lost with its cluster.",
        "`starling doctor` says what became of the cluster.";

    // A job ends for a cause that is not an attempt's.
    DependencyUnmet, "dependency-unmet", Nobody,
        "The job never started, because a job that it needs did not end as required.",
        "Resume or rerun that job with `--dependents`, which also brings this one back.";
    CodeNotStored, "code-not-stored", Site,
        "The job's code did not reach enough clusters.",
        "See `starling doctor`, and submit the job again.";
    PartFailed, "part-failed", Unknown,
        "A job of the array, or a group of the job, has failed.",
        "`starling job show ID` counts or lists the parts, and each has its own cause.";
    ResultIncomplete, "result-incomplete", Unknown,
        "Something is missing from the job's result.",
        "`starling job show ID` says what is missing, and what is left.";
}

impl Cause {
    /// The cause with this code. A later version may have codes that this one lacks.
    pub fn from_code(code: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|cause| cause.code() == code)
    }
}
