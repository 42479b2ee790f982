//! The features that a peer may lack while a mesh is being upgraded, and which of them a job needs.
//!
//! Released peers announce one wire version, which stands for every feature up to it. Later features have only a name,
//! which peers gossip as the build metadata of their version, as in `0.1.0+job-options`.

use starling_base::PeerName;

use crate::JobSpec;
use crate::report::{BuildReport, MemberView, View};
use crate::spec::files::FilesSpec;
use crate::spec::options::JobOptions;
use crate::spec::reserved;

/// The last wire version. Its peers announce further features by name.
pub const WIRE_NAMED: u16 = 0x530f;

macro_rules! features {
    ($($(#[$doc:meta])+ $feature:ident = $name:literal, $wire:expr;)+) => {
        /// Something that peers of some versions can do.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$doc])+ $feature,)+
        }

        impl Feature {
            /// Every feature of this build.
            pub const ALL: &[Self] = &[$(Self::$feature),+];

            /// The feature's name in gossip and in records. It never changes.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$feature => $name,)+
                }
            }

            /// The wire version that introduced the feature, unless it is announced by name.
            const fn wire(self) -> Option<u16> {
                match self {
                    $(Self::$feature => $wire,)+
                }
            }
        }
    };
}

features! {
    /// Placement requests with terms, and quotas.
    Terms = "terms", Some(0x5303);
    /// Tells a new disk which tenants have quotas.
    TenantList = "tenant-list", Some(0x5304);
    /// Jobs with task groups.
    Groups = "groups", Some(0x5305);
    /// Advance reservations.
    Reservations = "reservations", Some(0x5306);
    /// Says which job has an idempotency key.
    KeyLookup = "key-lookup", Some(0x5307);
    /// Replicas tell each other which waiting jobs they hold.
    AntiEntropy = "anti-entropy", Some(0x5308);
    /// Ballots for idempotency keys.
    KeyBallots = "key-ballots", Some(0x5309);
    /// Stores code, outputs and logs.
    Files = "files", Some(crate::mesh::feature::WIRE_FILES);
    /// Removal of members, and recovery of records.
    Operations = "operations", Some(crate::mesh::feature::WIRE_OPERATIONS);
    /// Objects, stored checkpoints, datasets and exports.
    Data = "data", Some(crate::mesh::feature::WIRE_DATA);
    /// Roles, secrets, and rotation of the trust root.
    Access = "access", Some(crate::users::WIRE_ACCESS);
    /// Jobs with [`Requirements`](crate::spec::requirements::Requirements), which include the replicas of services.
    Requirements = "requirements", Some(crate::spec::requirements::WIRE_REQUIREMENTS);
    /// Usage figures and archived events.
    History = "history", Some(0x530e);
    /// Replicas compare hash trees of their waiting jobs.
    HashTrees = "hash-trees", Some(0x530e);
    /// Keeps the queue turn of dormant jobs (waiting jobs that have no placement request out for now).
    DormantJobs = "dormant-jobs", Some(0x530e);
    /// Preemption on behalf of jobs with groups.
    Earmarks = "earmarks", Some(0x530e);
    /// Jobs with [`JobOptions`], and jobs that read other jobs' outputs.
    JobOptions = "job-options", None;
    /// Jobs with groups give way to the one that is first in line for their tenant's quota.
    QuotaTurns = "quota-turns", None;
    /// Honours `starling job keep` and `starling job rm`.
    Retention = "retention", None;
    /// Denies having a job only to a peer that knows the same members.
    Search = "search", None;
    /// Lists a cached or restored copy of a tree whose holders cannot be reached.
    Adoption = "adoption", None;
    /// Keeps more than 4,096 names, and compares catalogs by buckets.
    ManyNames = "many-names", None;
    /// Tells the members which tenants are over their share of its disk.
    DiskShares = "disk-shares", None;
    /// Frees the names of deleted objects.
    NameReclamation = "name-reclamation", None;
    /// Waits out a grace period that was extended while the attempt ran.
    Grace = "grace", None;
    /// Chooses the clusters in whose own queues a job waits.
    NativeQueues = "native-queues", None;
    /// Cancels jobs whose GPUs stay idle.
    IdleStop = "idle-stop", None;
    /// Carries streams into its running jobs.
    Streams = "streams", None;
    /// Carries WebSockets and gRPC, and controls services of format 2.
    Services2 = "services-2", None;
    /// Connects its jobs to other jobs' ports.
    Connect = "connect", None;
    /// Task groups with their own command, image or variables.
    GroupPrograms = "group-programs", None;
    /// Fetches the files of a job that is about to leave another cluster.
    Prestaging = "prestaging", None;
    /// Reads the modification times in a tree of outputs.
    FileTimes = "file-times", None;
    /// Queues a job before it can be placed: at the target of its move, or behind the jobs that it waits for.
    QueueAhead = "queue-ahead", None;
    /// Pauses attempts whose lease has run out, and gives them up only for a successor.
    Pause = "pause", None;
    /// Leaves out the clusters that could not queue a job, and tells them when no other is left.
    LastResort = "last-resort", None;
    /// Jobs that name a Slurm account, QOS or partition without being a script.
    SlurmOptions = "slurm-options", None;
    /// Divides shards by the GPUs of a job's groups.
    ShardWeights = "shard-weights", None;
    /// Serves the logs that a job's record holds itself.
    SmallLogs = "small-logs", None;
    /// Jobs that end when their leading rank or group does.
    EndsWith = "ends-with", None;
    /// Gangs that must stay within one rack, wholly or in blocks of ranks.
    Racks = "racks", None;
    /// Chooses the one cluster that may start machines for a job, and keeps jobs from clusters to which they must opt in.
    OnDemand = "on-demand", None;
    /// Follows `starling job set`.
    Edits = "edits", None;
    /// Resumes a job that has no checkpoint from its outputs.
    ResumeOutputs = "resume-outputs", None;
    /// Starts a replica to try the update of a service that has none.
    ServiceTrials = "service-trials", None;
    /// Moves the modification times of uploaded code to its job's submission.
    UploadTimes = "upload-times", None;
    /// Leaves a job's next attempt to the cluster whose queued allocation may start by itself.
    Clearances = "clearances", None;
    /// Jobs with `start_after`, and arrays whose jobs each wait for their own job of another array.
    LaterStarts = "later-starts", None;
    /// Gives Slurm a submitted script's `max_runtime` in place of its `--time`.
    ScriptLimits = "script-limits", None;
    /// Jobs that ask for GPUs by their memory.
    GpuMemory = "gpu-memory", None;
    /// Arrays with the key `sweep`, and their trials.
    Sweeps = "sweeps", None;
    /// Raises the time limit of a running attempt.
    RaisedLimits = "raised-limits", None;
    /// Forks, and reruns that take over the old job's inputs.
    Forks = "forks", None;
    /// Jobs that queue for their next attempt while they run.
    KeepQueuing = "keep-queuing", None;
    /// Jobs and services that read a checkpoint or an array's trials, and services that read a job's outputs.
    Inputs = "inputs", None;
    /// Lets a tenant's submitters take turns.
    Turns = "turns", None;
}

impl Feature {
    /// The feature with this name, if this build has it.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|feature| feature.name() == name)
    }

    /// Whether the feature is announced by name, because no wire version stands for it.
    pub fn is_announced_by_name(self) -> bool {
        self.wire().is_none()
    }

    /// Whether every peer of this wire version has the feature.
    pub fn comes_with(self, wire: u16) -> bool {
        self.wire().is_some_and(|first| wire >= first)
    }
}

/// Whether a member has a feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The member has the feature.
    Yes,
    /// The member runs an older version.
    No,
    /// The member has not announced its version yet.
    Unknown,
}

impl Support {
    /// Whether the member is known to have the feature.
    pub fn is_yes(self) -> bool {
        self == Self::Yes
    }

    /// Whether the member is known to lack the feature.
    pub fn is_no(self) -> bool {
        self == Self::No
    }

    /// The answer, if it is known.
    pub fn known(self) -> Option<bool> {
        (self != Self::Unknown).then_some(self.is_yes())
    }
}

impl BuildReport {
    /// What a peer of this wire version announces. With [`WIRE_NAMED`], that includes every feature of this build.
    pub fn speaking(wire: u16) -> Self {
        let mut version = env!("CARGO_PKG_VERSION").to_owned();
        let named =
            Feature::ALL.iter().filter(|feature| wire >= WIRE_NAMED && feature.is_announced_by_name());
        for (position, feature) in named.enumerate() {
            version.extend([if position == 0 { "+" } else { "." }, feature.name()]);
        }
        Self { version, wire }
    }

    /// The version without the names of features.
    pub fn release(&self) -> &str {
        self.version.split_once('+').map_or(&self.version, |(release, _)| release)
    }

    fn has(&self, feature: Feature) -> bool {
        let is_listed = |(_, names): (&str, &str)| names.split('.').any(|name| name == feature.name());
        feature.comes_with(self.wire) || self.version.split_once('+').is_some_and(is_listed)
    }
}

impl MemberView {
    /// Whether the member has a feature.
    pub fn supports(&self, feature: Feature) -> Support {
        match self.report.as_ref().and_then(|report| report.build.as_ref()) {
            Some(build) if build.has(feature) => Support::Yes,
            Some(_) => Support::No,
            None => Support::Unknown,
        }
    }

    /// Whether the member is known to run a version that cannot read this job's record.
    pub fn cannot_read(&self, spec: &JobSpec) -> bool {
        spec.features().any(|feature| self.supports(feature).is_no())
    }
}

impl View {
    /// Whether a member has a feature.
    pub fn supports(&self, member: &PeerName, feature: Feature) -> Support {
        self.members.get(member).map_or(Support::Unknown, |member| member.supports(feature))
    }
}

impl JobSpec {
    /// The features that a peer needs to read this job's record or run it, beyond those of the first release.
    pub fn features(&self) -> impl Iterator<Item = Feature> + use<> {
        let Self {
            files,
            secrets,
            requirements,
            env,
            // The `job:` entries of `data` show in the options too, which bring the feature.
            data: _,
            name: _,
            tenant: _,
            priority: _,
            resources: _,
            nodes: _,
            run: _,
            workdir: _,
            image: _,
            checkpoint: _,
            communication: _,
            max_runtime: _,
            retries: _,
            on_lost_contact: _,
            placement: _,
            data_sizes: _,
            groups: _,
            array: _,
            after: _,
            preemptible: _,
            reserve: _,
            warn: _,
            hold: _,
            image_digest: _,
            submitted_by: _,
        } = self;
        let needs = [
            (Feature::Files, files.is_some()),
            (Feature::Data, files.as_ref().is_some_and(FilesSpec::needs_wire_data)),
            (Feature::Access, !secrets.is_empty()),
            (Feature::Requirements, !requirements.is_empty()),
            (Feature::Grace, crate::spec::grace::extension(self).is_some()),
            (Feature::GpuMemory, crate::report::gpu_memory::is_asked_for(self)),
            (Feature::ShardWeights, reserved::GROUP_GPUS.is_set(env)),
        ];
        let of_options = reserved::OPTIONS.is_set(env).then(|| self.options().features());
        let needed = needs.into_iter().filter_map(|(feature, needed)| needed.then_some(feature));
        needed.chain(of_options.into_iter().flatten())
    }
}

/// The first wire version whose peers store trees and read records of jobs with files.
pub const WIRE_FILES: u16 = 0x530a;
/// The first wire version whose peers keep objects, checkpoints and datasets.
pub const WIRE_DATA: u16 = 0x530c;

impl JobOptions {
    /// What a peer needs for a job with these options. Every field is named, so that a new one must be given a feature.
    pub(crate) fn features(&self) -> Vec<Feature> {
        let Self {
            checkpoint_paths: _,
            // No feature is needed, because a peer that ignores the shards restores every file.
            checkpoint_shards: _,
            continue_at_limit: _,
            keep_queuing,
            shortest_run: _,
            stall_timeout: _,
            // No feature is needed, because an older peer gives the job the home of any other job with mounts.
            keeps_home: _,
            warn_all: _,
            local_rank: _,
            reads_outputs: _,
            inputs,
            after_options: _,
            resumes,
            reruns,
            // No feature is needed, because a peer that ignores it cancels the job, as it always did.
            replaced_jobs: _,
            after_fork,
            stop_when_idle,
            connect,
            groups,
            slurm,
            leader_rank,
            leader_group,
            within_rack,
            block,
            // No feature is needed, because any replica of the record can have the message sent.
            notify: _,
            start_after,
            after_each,
            after_later_start,
            sweep,
            parameters,
            after_sweep,
        } = self;
        let needs = [
            (Feature::JobOptions, true),
            (Feature::ResumeOutputs, resumes.as_ref().is_some_and(|resumed| resumed.from_outputs)),
            (
                Feature::Forks,
                *after_fork
                    || resumes.as_ref().is_some_and(|resumed| resumed.fork.is_some())
                    || reruns.as_ref().is_some_and(|rerun| !rerun.inputs_from.is_empty()),
            ),
            (Feature::KeepQueuing, *keep_queuing),
            (Feature::Inputs, !inputs.is_empty()),
            (Feature::IdleStop, stop_when_idle.is_some()),
            (Feature::Connect, !connect.is_empty()),
            (Feature::GroupPrograms, !groups.is_empty()),
            (Feature::SlurmOptions, !slurm.is_empty()),
            (Feature::EndsWith, leader_rank.is_some() || leader_group.is_some()),
            (Feature::Racks, *within_rack || block.is_some()),
            (Feature::LaterStarts, start_after.is_some() || !after_each.is_empty() || *after_later_start),
            (Feature::Sweeps, sweep.is_some() || !parameters.is_empty() || *after_sweep),
        ];
        needs.into_iter().filter_map(|(feature, needed)| needed.then_some(feature)).collect()
    }
}

impl MemberView {
    /// Whether the member is known to run a version that would ignore a job's
    /// [`Requirements`](crate::spec::requirements::Requirements).
    pub fn predates_requirements(&self) -> bool {
        self.supports(Feature::Requirements).is_no()
    }
}

/// From this wire version on, a peer takes part in the removal of members and in recovery.
pub const WIRE_OPERATIONS: u16 = 0x530b;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_has_the_features_of_its_wire_version_and_those_that_it_names() {
        let first = BuildReport::speaking(0x5309);
        let second = BuildReport::speaking(0x530e);
        assert!(first.has(Feature::KeyBallots) && !first.has(Feature::Files));
        assert!(second.has(Feature::Requirements) && !second.has(Feature::JobOptions));
        let other = BuildReport { version: "0.2.0+teleport.job-options".into(), wire: WIRE_NAMED };
        assert!(other.has(Feature::JobOptions) && other.has(Feature::Earmarks));
        assert!(
            !BuildReport { version: "0.2.0+job-options-2".into(), wire: WIRE_NAMED }.has(Feature::JobOptions)
        );
        assert_eq!(other.release(), "0.2.0");

        let own = BuildReport::speaking(WIRE_NAMED);
        assert!(Feature::ALL.iter().all(|feature| own.has(*feature)));
    }
}
