//! The causes that are not brought about here, with the reason.

use starling_model::cause::Cause::{self, *};

pub const CAUSES: &[(&str, &[Cause])] = &[
    (
        "It needs Slurm.",
        &[Partition, Feature, DirectoryDown, SiteLimit, SelfRequeued, Requeued, SchedulerStop],
    ),
    ("It needs Kubernetes.", &[NeedsImage, Kubernetes, PodAccess, EphemeralStorage, NeedsRoom, Evicted]),
    ("It needs a container runtime or a registry.", &[ImageMissing, RegistryDown, Architecture, NoImages]),
    (
        "It needs root, for a small or frozen disk, a cgroup or isolation.",
        &[DiskFull, DiskHangs, ShareUsed, OutOfMemory, ProgramHidden, CodeNotStored],
    ),
    (
        "It needs agents, or nodes with drivers, racks or shared GPUs.",
        &[
            GpusUnavailable,
            GpusApart,
            GpusTotal,
            Shape,
            Rack,
            Driver,
            Cuda,
            GpuShare,
            ShareBusy,
            NodeSilent,
            NodeFailure,
            NodeRebooted,
            OptIn,
            Pools,
            OnDemand,
        ],
    ),
    ("It needs turns or caps, which teams.rs sets up and asks `why` about.", &[Turn, Cap, CapTooSmall]),
    ("It needs a peer of an older release.", &[NeedsUpgrade]),
    (
        "It lasts only a moment on loopback, or depends on a race.",
        &[
            Starting,
            CodeCopying,
            Staging,
            OlderFirst,
            PeerSuspect,
            NotReported,
            Stale,
            Rests,
            StillRecording,
            MachinesChanged,
            Superseded,
        ],
    ),
    (
        "It takes a grace period, many restarts or the loss of several peers.",
        &[
            Paused,
            LeaseExpired,
            ClusterLost,
            HeldAfterSetbacks,
            Recovered,
            CodeUnavailable,
            CheckpointUnavailable,
        ],
    ),
    (
        "It stands for a sentence that names no other cause.",
        &[Closed, Refused, OfferWithdrawn, StartFailed, Interrupted],
    ),
    (
        "It explains one cluster's row, and a submit for which it would decide is refused.",
        &[Witness, NotChosen],
    ),
    (
        "It needs a set-up of its own: rates, prices, groups, a service, a cache, a reservation's start or a killed supervisor.",
        &[
            Deferred,
            Price,
            Gathering,
            GroupHalted,
            PortTaken,
            DataAbsent,
            CacheTooSmall,
            Reservation,
            SupervisorKilled,
        ],
    ),
];
