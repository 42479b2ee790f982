//! Turns a start command into a batch job: it prepares the folders of the guards (supervisor processes) and the input
//! to `sbatch`.
//!
//! A single-node job, or a user's own batch script (one with `#SBATCH` lines), has one guard, which is the batch step
//! itself. A multi-node job has an additional guard on each node, started by `srun`. Each guard enforces the deadline
//! on its own machine's clock.

use std::io;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use starling_backend::common_spec::common_spec;
use starling_backend::provisions::Provisions;
use starling_base::Span;
use starling_model::JobSpec;
use starling_model::spec::{Run, WarnSignal, sbatch};
use starling_protocol::api::{AttemptKey, StartCommand};
use starling_supervisor::attempts::folder::{AttemptDir, Binding, GuardSpec, RankSpec, Remote, write_json};
use starling_supervisor::attempts::other_user;
use starling_supervisor::attempts::sampling::Sampling;
use starling_supervisor::datasets::node_cache;
use starling_supervisor::environment::{Warning, common_env, set, set_checkpoint_ranks};
use starling_supervisor::isolation::stable_paths::StablePaths;
use starling_supervisor::isolation::view;
use starling_supervisor::isolation::volumes::{Delivery, VolumePlan};
use starling_supervisor::job_cache;
use starling_supervisor::queues::allocation::AllocationRules;
use starling_supervisor::queues::revision;

use super::options::options;
use super::request::RequestExtent;
use super::{batch_script, isolation, request, submitters_files};
use crate::SlurmConfig;
use crate::client::driver::Submission;
use crate::images::apptainer::Container;
use crate::resources::nodes::NodeMap;
use crate::resources::racks;
use crate::users::access;
use crate::users::unix_users::{self, UnixUser};

/// How long a guard waits for its peer's first answer.
const FIRST_ANSWER: Span = Span::secs(60);
/// SIGCONT, as the stop signal of a gang's launcher. It means nothing to srun, and each task gets the real stop signal
/// from its own guard.
const NO_NOTICE: i32 = 18;
/// Holds the name of the user of an attempt that runs as its real user. It outlasts `slurm.json`, for late cancels.
pub(crate) const USER_FILE: &str = "user.json";

/// The content of `slurm.json` in an attempt's folder, from which a restarted peer can go on with the attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAttempt {
    /// The number of guards on single nodes, beside the batch step's own. It is 0 if the batch step's guard runs the
    /// job.
    pub parts: u32,
    /// How long a fenced guard is waited for, which is at least its grace period.
    pub grace: Option<Span>,
    /// The secret with which the attempt's guards authenticate.
    pub secret: String,
    /// A tag that tells this folder's batch jobs from those of an earlier folder of the same attempt.
    pub mark: String,
    /// The options for `sbatch`.
    pub options: Vec<(String, String)>,
    /// The options to try instead, one set after another, if Slurm refuses `options`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallbacks: Vec<Vec<(String, String)>>,
    /// The batch script.
    pub script: String,
    /// The real user as whom it is submitted; none for the peer's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UnixUser>,
    /// The folders of datasets that were opened to that user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub datasets: Vec<PathBuf>,
    /// The fixed port of a service's replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The rank of a gang that `ends_with` names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u32>,
    /// The image's place in the shared folder, which is not emptied while the attempt lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<PathBuf>,
    /// How many edits of the job's time limit these options follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_limit_edits: Option<u32>,
}

/// The name of an attempt's batch job.
pub fn native_name(key: AttemptKey) -> String {
    format!("starling-{key}")
}

/// The comment of an attempt's batch job, by which the peer recognises the job as its own.
pub fn tag(key: AttemptKey, mark: &str) -> String {
    format!("starling {key} {mark}")
}

/// The attempt and the mark of a comment.
pub fn read_tag(comment: &str) -> Option<(AttemptKey, &str)> {
    let (key, mark) = comment.strip_prefix("starling ")?.split_once(' ')?;
    Some((starling_supervisor::attempts::keys::parse_key(key)?, mark))
}

impl StoredAttempt {
    /// The submission of an attempt.
    pub fn submission(&self, key: AttemptKey, dir: &Path) -> Submission {
        Submission {
            name: native_name(key),
            comment: tag(key, &self.mark),
            script: self.script.clone(),
            folder: dir.to_owned(),
            output: dir.join("slurm.out"),
            options: self.options.clone(),
            user: self.user.clone().map(Box::new),
        }
    }
}

/// Makes the attempt's folder, or revises that of a queued allocation at its admission. `Ok(None)` means that a folder
/// of that name exists already. The error says why this cluster cannot run the job.
pub fn prepare(
    command: &StartCommand,
    config: &SlurmConfig,
    map: &NodeMap,
    kill_wait: Span,
    dir: &AttemptDir,
    user: Option<&UnixUser>,
    provisions: &Provisions<'_>,
) -> Result<Option<StoredAttempt>, String> {
    let spec = &command.spec;
    let files = config.work_folder().join(command.key.to_string()).join("files");
    // A script's output files are written all the same, and then stay where they are.
    let output_files = sbatch::OutputFiles::kept(spec);
    let has_outputs =
        spec.files.iter().flat_map(|files| &files.outputs).any(|path| !output_files.contains(path));
    if user.is_some()
        && has_outputs
        && spec.workdir.as_ref().is_some_and(|workdir| Path::new(workdir) != files)
    {
        return Err("this cluster runs jobs as their real users, so the peer does not collect outputs from a workdir. \
                    Remove `outputs`, or remove `workdir`, or upload the folder"
            .into());
    }
    let hides_volumes = provisions.has_users && isolation::confines(config);
    let volumes = VolumePlan::of(&provisions.volumes, spec, hides_volumes)?;
    let container = Container::of(command, config, &volumes)?;
    // Steps that the job starts with srun would not have its mounts, so it gets no other paths than the node's.
    let on_host = if hides_volumes { Delivery::Confined } else { Delivery::Unconfined };
    let delivery = if container.is_some() { Delivery::Container } else { on_host };
    let batch = sbatch::batch_script(&spec.run);
    if batch.is_some() && spec.nodes > 1 && spec.on_lost_contact.grace.is_some() {
        return Err(format!(
            "its script starts its own steps on {} nodes, and no guard stands there: submit it with \
             on_lost_contact: {{grace: never}}, so that it is run again only on an operator's word",
            spec.nodes
        ));
    }
    let parts = if batch.is_none() && spec.nodes > 1 { spec.nodes } else { 0 };
    let is_revision = revision::is_due(dir, command);
    let secret = if is_revision {
        starling_supervisor::attempts::folder::read_json::<StoredAttempt>(&dir.file("slurm.json"))
            .map_err(|e| format!("its folder cannot be read: {e}"))?
            .secret
    } else {
        HEXLOWER.encode(&rand::random::<[u8; 32]>())
    };
    let program = program(spec)?;
    submitters_files::require_folder(spec)?;
    let saved = submitters_files::environment(spec, config)?;
    let directives = batch.map(|text| sbatch::directives(text).0).unwrap_or_default();
    let binding = Binding::to(command.binding);
    let path = dir.path();
    if let Some(d) = directives.iter().rev().find(|d| d.name == "signal")
        && sbatch::signal(&d.value).is_none()
    {
        let names: Vec<&str> = WarnSignal::ALL.iter().map(|(name, _)| *name).collect();
        return Err(format!("--signal={}: give one of {}, as [B:]NAME[@SECONDS]", d.value, names.join(", ")));
    }
    let variables = provisions.variables(spec, false);
    let whole =
        AttemptPlan { command, config, variables, secret: &secret, kill_wait, as_user: user.is_some() };

    let argv = if parts == 0 { program.clone() } else { launcher(config, path, parts, &racks::layout(spec)) };
    let mut first = whole.guard(argv, path, "");
    // A batch script is one program, on however many nodes. A gang's first guard only runs srun.
    for rank in &mut first.ranks {
        set_checkpoint_ranks(&mut rank.env, u32::from(parts == 0));
    }
    if spec.nodes > 1 {
        // Its steps run on other nodes too, which would not have this node's copy of the datasets.
        for rank in &mut first.ranks {
            let _ = node_cache::take_plan(rank);
        }
    }
    if parts > 0 {
        first.first_rank = parts;
        first.replica = false;
        first.sampling = None;
        // The guard of each node fetches the secrets itself.
        first.secrets.clear();
        first.notice_signal = Some(NO_NOTICE);
        first.warn_before = None;
        first.warn_command = None;
        first.workdir = path.join("run");
    }
    let ask = |extent| {
        if is_revision {
            return Ok(Vec::new());
        }
        request::for_grant(options(spec, config, map, &directives), command, &directives, map, extent)
    };
    let mut requests = vec![ask(RequestExtent::Wide)?];
    requests.extend([RequestExtent::Narrow, RequestExtent::Bare].into_iter().flat_map(ask));
    // A site that refuses a minimum time is asked without one.
    let shorter = requests.iter().filter_map(|options| super::options::with_time_min(options, spec, map));
    requests.splice(..0, Vec::from_iter(shorter));
    requests.dedup();
    if let Some(begin) = starling_protocol::allocation::begin(command) {
        for options in &mut requests {
            // Seconds since 1970 mean the same in every time zone.
            options.push(("begin".into(), format!("uts{}", begin.0.div_ceil(1_000))));
        }
    }
    let stored = StoredAttempt {
        parts,
        grace: starling_model::record::leases::pause::grace_of_nodes(spec),
        secret: secret.clone(),
        mark: HEXLOWER.encode(&rand::random::<[u8; 4]>()),
        options: requests.remove(0),
        fallbacks: requests,
        script: script(command.key, config, path, user, &racks::check(spec, map, config)),
        user: user.cloned(),
        image: spec.image.as_ref().and_then(|image| crate::images::store::place(config, image).ok()),
        port: starling_model::spec::replica::fixed_port(spec),
        time_limit_edits: starling_model::spec::reserved::TIME_LIMIT_EDITS.get(&spec.env),
        leader: spec.options().leader_rank.filter(|rank| *rank < parts),
        datasets: user.map(|_| unix_users::dataset_folders(spec, config)).unwrap_or_default(),
    };
    let spool = config.spools_folder().join(command.key.to_string()).join("job");
    let helper = if container.is_some() { config.binary_path() } else { view::OWN_BINARY.into() };
    let is_script = batch.is_some() || sbatch::Script::of(&spec.run).is_some();
    // Real users, containers and scripts get no download cache. They have the caches of their own home folder or their
    // site's profile, as under plain Slurm.
    let has_cache = user.is_none() && container.is_none() && !is_script;
    let cache = if has_cache { &provisions.cache.folders[..] } else { &[] };
    let enclose = |guard: &mut GuardSpec| {
        let mut paths = StablePaths::default();
        for RankSpec { argv, env, .. } in &mut guard.ranks {
            view::wrap(spec, &helper.display().to_string(), false, argv, env);
            paths = StablePaths::plan(command, &guard.workdir, &files, provisions.no_stable_paths, true, env);
            job_cache::offer(env, cache);
            volumes.give(delivery, env);
            if has_cache && !provisions.has_users {
                job_cache::inherit_locations(env);
            }
            if !is_script && !spec.env.contains_key("SLURM_JOB_NAME") {
                // Under any other name, Lightning expects that srun has started one task for each GPU.
                set(env, "SLURM_JOB_NAME", "interactive");
            }
        }
        if let Some(c) = &container {
            c.enclose(guard, &spool, &paths, user.is_some());
        }
    };
    if parts == 0 {
        for rank in &mut first.ranks {
            batch_script::adapt(rank, command, path, user, saved.as_ref());
        }
        enclose(&mut first);
    }
    AllocationRules::give(&mut first, spec, config.bin.as_deref());
    // `aside` is a guard's folder while it is being prepared, and `home` is the path that it will have.
    let separate = |aside: &Path, home: &Path| {
        let own = [&[home.join("run"), files.clone(), spool.clone()][..], cache].concat();
        // A gang's first guard only runs srun, and it ends last.
        let is_first = home == path;
        let is_launcher = home == path && parts > 0;
        if let Some(user) = user {
            return other_user::share(aside, user.uid, if is_first { &own[..] } else { &own[..1] });
        }
        let mut confinement = if is_launcher {
            None
        } else {
            isolation::confinement(command, config, provisions.has_users, own)
        };
        if let Some(confinement) = confinement.as_mut()
            && provisions.has_users
        {
            confinement.hidden.extend(provisions.cache.root.clone());
            volumes.clone().confine(confinement);
        }
        confinement.map_or(Ok(()), |confinement| confinement.write(aside))
    };
    let more = |aside: &Path| -> io::Result<()> {
        write_json(&aside.join("slurm.json"), &stored)?;
        starling_supervisor::queues::queued::close_gate(aside, command)?;
        batch_script::write(spec, aside, user, saved.as_ref())?;
        for n in 0..parts {
            let name = format!("node-{n}");
            let mut guard = whole.guard(program.clone(), path, &name);
            guard.first_rank = n;
            enclose(&mut guard);
            AllocationRules::give(&mut guard, spec, config.bin.as_deref());
            if let Some(rank) = guard.ranks.first_mut() {
                for variable in ["STARLING_RANK", "RANK", "NODE_RANK"] {
                    set(&mut rank.env, variable, n);
                }
            }
            AttemptDir::new(aside.join(&name))
                .prepare_with(&guard, binding, &|node| separate(node, &path.join(&name)))?;
        }
        if let Some(note) = access::override_note(&spec.tenant, &sbatch::of_job(spec), config) {
            AttemptDir::new(aside.to_owned()).write_note(&note)?;
        }
        user.map_or(Ok(()), |user| write_json(&aside.join(USER_FILE), &user.name))?;
        separate(aside, path)
    };
    let make = |dir: &AttemptDir| dir.prepare_with(&first, binding, &more);
    match if is_revision { revision::replace_specs(dir, parts, make) } else { make(dir) } {
        Ok(true) => Ok(Some(stored)),
        Ok(false) => Ok(None),
        Err(e) => Err(format!("its folder could not be made: {e}")),
    }
}

struct AttemptPlan<'a> {
    command: &'a StartCommand,
    config: &'a SlurmConfig,
    secret: &'a str,
    variables: Vec<(String, String)>,
    kill_wait: Span,
    as_user: bool,
}

impl AttemptPlan<'_> {
    fn guard(&self, argv: Vec<String>, attempt: &Path, part: &str) -> GuardSpec {
        let command = self.command;
        let spec = &self.command.spec;
        let cookie = HEXLOWER.encode(&rand::random::<[u8; 16]>());
        let binary = [("STARLING_BIN", self.config.binary_path().display().to_string())];
        let first = starling_supervisor::environment::site_variables::after(&binary, &self.variables);
        let mut env = common_env(command, &self.config.peer, &self.config.datasets, &cookie, &first);
        for variable in ["STARLING_RANK", "RANK", "NODE_RANK"] {
            set(&mut env, variable, 0);
        }
        let own = if part.is_empty() { attempt.to_owned() } else { attempt.join(part) };
        let workdir = spec.workdir.as_ref().map_or_else(|| own.join("run"), PathBuf::from);
        if !spec.env.contains_key("SLURM_SUBMIT_DIR") {
            // Slurm's own value is the folder in which the peer ran sbatch.
            set(&mut env, "SLURM_SUBMIT_DIR", workdir.display());
        }
        let mut rank = RankSpec { argv, env, container: None };
        if spec.image.is_none() {
            super::modules::offer(&mut rank.argv, &own.join("run"), !self.as_user);
        }
        if self.as_user {
            // A node's cache belongs to one user, who could change what the others read.
            node_cache::take_plan(&mut rank);
        }
        GuardSpec {
            ranks: vec![rank],
            workdir,
            contacts: self.config.shared.clone(),
            news: self.config.shared.join("news"),
            notice_signal: Warning::of(spec).signal.or(self.config.notice_signal),
            sampling: Sampling::of(self.config.sample_every, spec),
            remote: Some(Remote {
                part: part.to_owned(),
                secret: self.secret.to_owned(),
                line: self.config.line_file(),
                patience: FIRST_ANSWER,
                kill_wait: self.kill_wait,
                begin: false,
                last_word: None,
            }),
            ..common_spec(command, cookie, self.config.notice, self.config.logs)
        }
    }
}

fn program(spec: &JobSpec) -> Result<Vec<String>, String> {
    match &spec.run {
        Run::Script(script) => Ok(vec!["/bin/sh".into(), "-c".into(), script.clone()]),
        Run::Argv(argv) if !argv.is_empty() => Ok(argv.clone()),
        Run::Image if spec.image.is_some() => Ok(Vec::new()),
        Run::Argv(_) | Run::Image => Err("it has no command".into()),
    }
}

fn quoted(path: &Path) -> String {
    starling_base::text::shell_quoted(&path.display().to_string())
}

/// Runs one guard on every node. `$0` and `$1` are the guard and the attempt's folder.
fn launcher(config: &SlurmConfig, dir: &Path, parts: u32, layout: &str) -> Vec<String> {
    let node = "exec \"$0\" guard \"$1/node-$SLURM_PROCID\"";
    let text = format!(
        "exec srun {layout} --ntasks={parts} --ntasks-per-node=1 \
         --cpus-per-task=\"${{SLURM_CPUS_PER_TASK:-1}}\" --kill-on-bad-exit=1 --input=none \
         /bin/sh -c '{node}' {} {}",
        quoted(&config.guard_path()),
        quoted(dir)
    );
    vec!["/bin/sh".into(), "-c".into(), text]
}

/// The line by which a requeued batch job finds its present attempt, whose folder Slurm starts it in.
pub(crate) fn after_requeue(config: &SlurmConfig) -> String {
    let guard = quoted(&config.guard_path());
    let attempts = quoted(&config.attempts());
    format!("[ -z \"$SLURM_RESTART_COUNT\" ] || exec {guard} guard {attempts}/\"${{PWD##*/}}\"")
}

fn script(key: AttemptKey, config: &SlurmConfig, dir: &Path, user: Option<&UnixUser>, racks: &str) -> String {
    // Some ways of authenticating to slurmrestd ignore the user that a request names.
    let check = user.map_or_else(String::new, |UnixUser { name, uid, .. }| {
        format!(
            "[ \"$(id -u)\" = {uid} ] || {{ echo 'Slurm did not start it as {name}: check slurm.submit_as'; exit 1; }}\n"
        )
    });
    format!(
        "#!/bin/sh\n# Attempt {key} of Starling's peer {peer}. Its guard starts the job itself, and only once.\n\
         {check}{racks}MASTER_ADDR=${{SLURMD_NODENAME:-$(hostname)}}\n\
         MASTER_PORT=$((20000 + SLURM_JOB_ID % 20000))\n\
         export MASTER_ADDR MASTER_PORT STARLING_NATIVE_JOB_ID=\"$SLURM_JOB_ID\"\n\
         # The job does not inherit the peer's umask, or the locale in which the peer runs sbatch.\n\
         umask 022; unset LC_ALL\n\
         : {binary} is kept for the job while this script names it\n\
         {requeued}\n\
         exec {guard} guard {dir}\n",
        requeued = after_requeue(config),
        peer = config.peer,
        binary = quoted(&config.binary_path()),
        guard = quoted(&config.guard_path()),
        dir = quoted(dir)
    )
}

#[cfg(test)]
#[path = "prepare_tests.rs"]
mod tests;
