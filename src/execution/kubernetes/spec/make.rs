//! Builds the Kubernetes objects for a start command: a Job, a Secret, and a PodGroup for a gang. The Secret has the
//! instructions for the guard, the supervisor process that runs the job in each pod. If there is no guard, it has the
//! job's environment.
//!
//! The Job is created suspended, the Secret is then created with the Job as its owner, and only then may pods start.
//! Everything is thus garbage-collected with the Job. The job's environment variables appear only in the Secret.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starling_backend::common_spec::common_spec;
use starling_backend::job_files::run_in;
use starling_base::{Bytes, MilliCpu, Span};
use starling_model::JobSpec;
use starling_model::spec::Run;
use starling_model::spec::pod::list;
use starling_protocol::allocation::NEEDS_ROOM;
use starling_protocol::api::{AttemptKey, StartCommand};
use starling_supervisor::attempts::folder::{AttemptDir, Binding, GuardSpec, RankSpec, Remote};
use starling_supervisor::environment::batch_script;
use starling_supervisor::files::channel::Transfers;
use starling_supervisor::guard::pod_spec_text;
use starling_supervisor::guard::remote::LineFile;
use starling_supervisor::isolation::{stable_paths, view};

use super::manifest::{Manifest, Needs};
use super::pod_files;
use crate::client::names;
use crate::client::pods::MAIN;
use crate::resources::nodes::NodeMap;
use crate::{Gangs, KubernetesConfig};

/// API group of Kueue.
pub(crate) const KUEUE: &str = "kueue.x-k8s.io";
/// API group and version of Volcano's PodGroups.
pub(crate) const VOLCANO: (&str, &str) = ("scheduling.volcano.sh", "v1beta1");
/// API group and version of the coscheduling plugin's PodGroups.
pub(crate) const COSCHEDULING: (&str, &str) = ("scheduling.x-k8s.io", "v1alpha1");
/// Folder of the guard in a pod.
pub(crate) const FOLDER: &str = "/starling";
/// The working folder of a job with uploaded code, and of one that has neither a `workdir` nor an image.
const RUN: &str = stable_paths::WORKDIR;
/// Folder of the Secret.
pub(crate) const SECRET: &str = "/starling-secret";
/// How long a guard waits for its peer's first answer.
const FIRST_ANSWER: Span = Span::secs(60);
/// Time between the kubelet's SIGTERM and its SIGKILL beyond the notice, so that the guard can say how it ended.
pub(crate) const KILL_WAIT: Span = Span::secs(10);

/// The content of `kubernetes.json` in an attempt's folder, from which a restarted peer can go on with the attempt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredAttempt {
    /// The number of pods.
    pub parts: u32,
    /// How long a fenced guard is waited for, which is at least its grace period.
    pub grace: Option<Span>,
    /// Whether the attempt is paused, and not stopped, when its lease runs out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pauses: bool,
    /// The secret with which the attempt's guards authenticate. Empty if its pods have no guard.
    pub secret: String,
    /// A tag that tells this folder's objects from those of an earlier folder of the same attempt.
    pub mark: String,
    /// Whether each pod runs a guard.
    pub guarded: bool,
    /// Whether Kueue decides when pods may be created.
    pub queued: bool,
    /// The GPUs of each pod. With `cpus` and `memory`, they decide whether a gang fits.
    pub gpus: u32,
    /// The CPUs of each pod.
    pub cpus: MilliCpu,
    /// The memory of each pod.
    pub memory: Bytes,
    /// The Job.
    pub job: Value,
    /// What the Secret holds, as texts by name.
    pub files: BTreeMap<String, String>,
    /// The API path of the PodGroup's group and version, and the PodGroup itself.
    pub group: Option<(String, Value)>,
    /// The files that its guards move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfers: Option<Transfers>,
    /// The job's tenant.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tenant: String,
    /// The tenant's own namespace. None means the peer's default one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The GPU models that its pods may get. Empty means any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<String>,
    /// Whether its pods work in step, and so should share a rack.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub together: bool,
    /// The rack that its pods must be in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The request of each pod's ResourceClaim, if its GPUs come through DRA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<Value>,
    /// Whether its guards need the address of every pod, for the job's host names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub named: bool,
    /// Sets of ranks whose success is that of the attempt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub success: Vec<Vec<u32>>,
    /// The rank that `ends_with` names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u32>,
}

/// Makes the attempt's folder. Returns `Ok(None)` if it exists already. The error says why this cluster cannot run the
/// attempt.
pub fn prepare(
    command: &StartCommand,
    config: &KubernetesConfig,
    map: &NodeMap,
    gangs: Gangs,
    line: Option<&LineFile>,
    transfers: Option<Transfers>,
    dir: &AttemptDir,
) -> Result<Option<StoredAttempt>, String> {
    let mut command = command.clone();
    let has_mounts = !command.spec.requirements.mounts.is_empty();
    if command.spec.code().is_some() || has_mounts {
        run_in(&mut command.spec, Path::new(RUN));
    }
    let command = &command;
    let spec = &command.spec;
    let Some(image) = spec.image.as_ref().or(config.image.as_ref()) else {
        return Err(
            "it names no image, and this cluster has none for such jobs: give it an image, or set kubernetes.image"
                .into(),
        );
    };
    let argv = program(spec);
    let guarded = config.guard_image.is_some() && line.is_some() && argv.is_some();
    if starling_protocol::allocation::is_queued(command) {
        check_can_queue(spec, guarded)?;
    }
    let has_files = spec.files.is_some() || has_mounts;
    let is_replica = spec.requirements.replica.is_some();
    if !guarded
        && (spec.on_lost_contact.grace.is_some() || has_files || !spec.secrets.is_empty() || is_replica)
    {
        let why = match (argv.is_some(), config.guard_image.is_some()) {
            (false, _) => {
                "it runs its image's own entry point, which no guard can start (or give its command)"
            }
            (_, false) => "this cluster's pods have no supervisor (kubernetes.guard_image is not set)",
            _ => "pods cannot reach this peer",
        };
        if is_replica {
            return Err(format!("{why}: only a supervisor can carry requests to a service's replica"));
        }
        if !spec.secrets.is_empty() {
            return Err(format!(
                "{why}: only a supervisor can fetch a job's secrets and mask them in its logs"
            ));
        }
        if has_files {
            return Err(format!(
                "{why}: only a supervisor can move a job's code, outputs, checkpoints and datasets"
            ));
        }
        return Err(format!(
            "{why}: submit it with on_lost_contact: {{grace: never}}, so that it runs again only after \
             an operator confirms its loss"
        ));
    }
    if !guarded && !spec.options().connect.is_empty() {
        return Err("its pod would have no supervisor (kubernetes.guard_image), which connect needs".into());
    }
    let leader = spec.options().leader_rank;
    let leader_group = spec.options().leader_group;
    if !guarded && (leader.is_some() || leader_group.is_some()) {
        return Err("its pod would have no supervisor (kubernetes.guard_image), which ends_with needs".into());
    }
    if spec.files.is_some() && transfers.is_none() {
        return Err("this peer serves no files to its pods".into());
    }
    // A job that starts in its image's own folder keeps no new files, and neither does one without a guard.
    let has_own_folder = spec.image.is_none() || has_mounts;
    let transfers = if spec.files.is_some() || (guarded && has_own_folder) { transfers } else { None };
    for name in
        spec.requirements.volumes.iter().filter(|name| !config.pod_template.volumes.contains_key(*name))
    {
        config.volume_for(name, &spec.tenant)?;
    }
    config.folders(spec)?;
    config.permitted(spec)?;
    let request = spec.requirements.kubernetes.clone().unwrap_or_default();
    if !guarded && (request.ssh || !request.success.is_empty()) {
        return Err(
            "its pod would have no supervisor, which kubernetes.ssh and kubernetes.success need".into()
        );
    }
    let granted: Vec<u32> = command.shares.iter().map(|share| share.node).collect();
    let needs = Needs::of(spec, &granted, map)?;
    let whole = AttemptPlan {
        command,
        config,
        image,
        guarded,
        needs,
        gangs,
        transfers: transfers.as_ref(),
        secret: HEXLOWER.encode(&rand::random::<[u8; 32]>()),
        mark: HEXLOWER.encode(&rand::random::<[u8; 8]>()),
    };
    let guard = whole.guard(argv.clone().unwrap_or_default());
    let binding = Binding::to(command.binding);
    let text = |v: Result<String, serde_json::Error>| v.map_err(|e| e.to_string());
    let mut files = BTreeMap::new();
    if let Some(line) = line
        && guarded
    {
        files.insert("spec.json".to_owned(), text(pod_spec_text(&guard, transfers.as_ref()))?);
        files.insert("binding".to_owned(), text(serde_json::to_string(&binding))?);
        files.insert("line.json".to_owned(), text(serde_json::to_string(line))?);
    } else {
        files.extend(whole.env(""));
    }
    if request.ssh {
        files.extend(super::ssh::files()?);
    }
    let mut job = whole.job(argv.as_deref());
    let rack = super::racks::require(&mut job, command, config, map, &whole.needs.models)?;
    let stored = StoredAttempt {
        parts: spec.nodes,
        grace: starling_model::record::leases::pause::grace_of_nodes(spec),
        pauses: starling_model::record::leases::pause::limit(spec).is_some(),
        secret: if guarded { whole.secret.clone() } else { String::new() },
        mark: whole.mark.clone(),
        guarded,
        queued: whole.queue().is_some(),
        gpus: spec.resources.gpus,
        cpus: spec.resources.cpus,
        memory: spec.resources.memory,
        job,
        rack,
        files,
        group: whole.group(),
        transfers: transfers.clone(),
        tenant: spec.tenant.clone(),
        namespace: config.namespace_of(&spec.tenant).cloned(),
        models: whole.needs.models.clone(),
        together: spec.is_sync_gang(),
        claim: whole.needs.claim.clone(),
        named: !request.hosts.is_empty(),
        success: request.success,
        leader,
    };
    let disk = pod_files::requested(&stored.job["spec"]["template"]["spec"]);
    if map.lacks_disk(&stored.models, (stored.gpus, stored.cpus, stored.memory), stored.parts, disk) {
        return Err(format!(
            "each of its pods needs {disk} of ephemeral storage for code, checkpoints and datasets, which the nodes here lack"
        ));
    }
    let more = |aside: &Path| {
        starling_supervisor::queues::queued::close_gate(aside, command)?;
        starling_supervisor::attempts::folder::write_json(&aside.join("kubernetes.json"), &stored)
    };
    match dir.prepare_with(&guard, binding, &more) {
        Ok(true) => Ok(Some(stored)),
        Ok(false) => Ok(None),
        Err(e) => Err(format!("its folder could not be made: {e}")),
    }
}

/// The Secret of an attempt, as belonging to its Job.
pub fn secret(
    key: AttemptKey,
    stored: &StoredAttempt,
    labels: &BTreeMap<String, String>,
    uid: &str,
) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": "Opaque", "immutable": true,
        "metadata": { "name": names::native_name(key), "labels": labels, "ownerReferences": [owner(key, uid)] },
        "stringData": stored.files,
    })
}

/// The PodGroup of an attempt, as belonging to its Job.
pub fn group(key: AttemptKey, made: &Value, uid: &str) -> Value {
    let mut group = made.clone();
    group["metadata"]["ownerReferences"] = json!([owner(key, uid)]);
    group
}

fn owner(key: AttemptKey, uid: &str) -> Value {
    json!({ "apiVersion": "batch/v1", "kind": "Job", "name": names::native_name(key), "uid": uid })
}

/// The job's command line. None if the image's own entry point runs.
fn program(spec: &JobSpec) -> Option<Vec<String>> {
    match &spec.run {
        Run::Script(script) => Some(vec!["/bin/sh".into(), "-c".into(), script.clone()]),
        Run::Argv(argv) if !argv.is_empty() => batch_script::command(spec).or_else(|| Some(argv.clone())),
        Run::Argv(_) | Run::Image => None,
    }
}

struct AttemptPlan<'a> {
    command: &'a StartCommand,
    config: &'a KubernetesConfig,
    image: &'a str,
    guarded: bool,
    needs: Needs,
    gangs: Gangs,
    transfers: Option<&'a Transfers>,
    secret: String,
    mark: String,
}

impl AttemptPlan<'_> {
    fn spec(&self) -> &JobSpec {
        &self.command.spec
    }
    fn labels(&self) -> BTreeMap<String, String> {
        names::labels(self.command.key, &self.mark, self.config.peer.as_str(), &self.config.mesh)
    }
    fn queue(&self) -> Option<&String> {
        if self.gangs.kueue { self.config.queue.as_ref() } else { None }
    }
    /// The scheduler's own way to place all pods or none.
    fn gang(&self) -> Option<&'static str> {
        let by = if self.gangs.volcano {
            "volcano"
        } else if self.gangs.coscheduling {
            "coscheduling"
        } else {
            return None;
        };
        (self.spec().nodes > 1 && self.queue().is_none()).then_some(by)
    }

    fn env(&self, cookie: &str) -> Vec<(String, String)> {
        let mut env = pod_files::env(self.command, self.config, self.transfers, cookie, self.guarded);
        batch_script::add_slurm_variables(&mut env, self.command, &self.config.peer, Path::new(FOLDER));
        self.config.name_volumes(self.spec(), self.guarded, &mut env);
        // With LOCAL_RANK, Accelerate sets up a process group, which needs these. A single pod may start before its
        // address is known, or have no guard to fill them in.
        let alone = [("RANK", "0"), ("MASTER_ADDR", "127.0.0.1"), ("MASTER_PORT", "29500")];
        if self.spec().nodes == 1 {
            for (name, value) in alone {
                if env.iter().all(|(own, _)| own != name) {
                    env.push((name.into(), value.into()));
                }
            }
        }
        env
    }

    fn guard(&self, mut argv: Vec<String>) -> GuardSpec {
        let spec = self.spec();
        let cookie = HEXLOWER.encode(&rand::random::<[u8; 16]>());
        let mut env = self.env(&cookie);
        view::wrap(spec, view::OWN_BINARY, true, &mut argv, &mut env);
        // Without a workdir, a job with its own image starts where that image says. A job that uses the cluster's image
        // starts in a folder of its own.
        let own = if spec.image.is_some() { PathBuf::new() } else { PathBuf::from(RUN) };
        GuardSpec {
            ranks: vec![RankSpec { argv, env, container: None }],
            workdir: spec.workdir.as_ref().map_or(own, PathBuf::from),
            echo: true,
            sampling: starling_supervisor::attempts::sampling::Sampling::of(self.config.sample_every, spec),
            remote: Some(Remote {
                part: if spec.nodes > 1 { "node-0".into() } else { String::new() },
                secret: self.secret.clone(),
                line: PathBuf::from(SECRET).join("line.json"),
                patience: FIRST_ANSWER,
                kill_wait: self.config.notice + KILL_WAIT,
                begin: true,
                last_word: None,
            }),
            ..common_spec(self.command, cookie, self.config.notice, self.config.logs)
        }
    }

    fn job(&self, argv: Option<&[String]>) -> Value {
        let spec = self.spec();
        let name = names::native_name(self.command.key);
        let mut labels = self.labels();
        let manifest = Manifest {
            key: self.command.key,
            spec,
            config: self.config,
            image: self.image,
            guarded: self.guarded,
            needs: &self.needs,
            scheduler: self.gang().filter(|by| *by == "volcano"),
        };
        let mut pod = manifest.pod(argv);
        if let Some(transfers) = self.transfers {
            pod_files::extend(&mut pod, self.command, self.config, transfers);
        }
        let template = manifest.complete(self.pod_meta(&labels), pod);
        if let Some(queue) = self.queue() {
            labels.insert(format!("{KUEUE}/queue-name"), queue.clone());
        }
        let mut job = json!({
            "parallelism": spec.nodes, "completions": spec.nodes,
            "suspend": true,
            // Kubernetes must not retry. The job's record decides that, and a retry is a new attempt with its own Job.
            "backoffLimit": 0,
            // The condition of the Job then says in words how its pod ended, also when the pod is gone.
            // The first rule that matches decides, and an evicted pod has an exit code too.
            "podFailurePolicy": { "rules": [
                { "action": "FailJob", "onPodConditions": [{ "type": "DisruptionTarget", "status": "True" }] },
                { "action": "FailJob", "onExitCodes": { "containerName": MAIN, "operator": "NotIn", "values": [0] } },
            ] },
            "template": template,
        });
        if spec.nodes > 1 {
            job["completionMode"] = "Indexed".into();
        }
        json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": { "name": name, "labels": labels, "finalizers": [names::FINALIZER] },
            "spec": job,
        })
    }

    fn pod_meta(&self, labels: &BTreeMap<String, String>) -> Value {
        let mut labels = labels.clone();
        let mut annotations = BTreeMap::new();
        let name = names::native_name(self.command.key);
        match self.gang() {
            Some("volcano") => {
                annotations.insert("scheduling.k8s.io/group-name".to_owned(), name);
            }
            Some(_) => {
                labels.insert("scheduling.x-k8s.io/pod-group".to_owned(), name);
            }
            None => {}
        }
        json!({ "labels": labels, "annotations": annotations })
    }

    fn group(&self) -> Option<(String, Value)> {
        let (group, version) = if self.gang()? == "volcano" { VOLCANO } else { COSCHEDULING };
        let version = format!("{group}/{version}");
        let made = json!({
            "apiVersion": version, "kind": "PodGroup",
            "metadata": { "name": names::native_name(self.command.key), "labels": self.labels() },
            "spec": { "minMember": self.spec().nodes },
        });
        Some((format!("apis/{version}"), made))
    }
}

/// Refuses to queue a job whose pod would run something of the user's that no guard holds back.
fn check_can_queue(spec: &JobSpec, guarded: bool) -> Result<(), String> {
    let has_own_programs = spec.requirements.kubernetes.as_ref().is_some_and(|request| {
        list(&request.pod["initContainers"]).next().is_some()
            || list(&request.pod["containers"]).any(|container| !container["lifecycle"].is_null())
    });
    if !guarded {
        return Err(format!("its pod has no supervisor, so it {NEEDS_ROOM}"));
    }
    if has_own_programs {
        return Err(format!("it has init containers, sidecars or hooks, so its pod {NEEDS_ROOM}"));
    }
    Ok(())
}

#[cfg(test)]
#[path = "make_tests.rs"]
mod tests;
