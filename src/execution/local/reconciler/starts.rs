//! Makes an attempt's folder at once, and starts its guard (supervisor process) when it is the attempt's turn.

use std::io;
use std::process::{Child, Command, Stdio};

use starling_base::lock;
use starling_model::Outcome;
use starling_model::spec::grace;
use starling_os::clock;
use starling_protocol::BackendEvent;
use starling_protocol::api::StartCommand;
use starling_supervisor::attempts::folder::{AttemptDir, Binding};
use starling_supervisor::resources::{cgroup, limits};
use starling_supervisor::{container, environment, secrets};

use super::{AttemptReconciler, TrackedAttempt};
use crate::guard_spec::{AttemptHost, guard_spec};
use crate::health::GpuSlots;

impl AttemptReconciler {
    pub(super) fn start(&self, start: Box<StartCommand>) {
        let key = start.key;
        let held = self.lock_attempt(key);
        let dir = self.dir(key);
        if let Some(why) = self.nodes.refusal(&start.shares)
            && dir.is_absent()
        {
            return self.close_unstarted(key, Outcome::Refused(why));
        }
        match self.prepare(&start, &dir) {
            Ok(true) => {}
            Ok(false) => return,
            Err(reason) => return self.close_unstarted(key, Outcome::NotStarted(reason)),
        }
        if grace::is_unlimited(&start.spec) {
            starling_supervisor::leases::extension::grant([dir.clone()], starling_base::Span::FOREVER);
        }
        lock(&self.attempts).insert(key, TrackedAttempt { is_waiting: true, ..TrackedAttempt::default() });
        // The ranks of a gang wait for each other, so none of them waits for a turn.
        if start.spec.nodes > 1 {
            return self.launch(&start);
        }
        drop(held);
        lock(&self.turns).wait(key, start);
        self.start_waiting();
    }

    /// Starts the guards of the attempts whose turn has come.
    pub(crate) fn start_waiting(&self) {
        loop {
            let Some(start) = lock(&self.turns).next(clock::now()) else { return };
            let _held = self.lock_attempt(start.key);
            self.launch(&start);
        }
    }

    /// Starts an attempt's guard, unless the attempt was stopped while it waited. The caller holds the attempt's lock.
    fn launch(&self, start: &StartCommand) {
        let key = start.key;
        let dir = self.dir(key);
        if !lock(&self.attempts).get(&key).is_some_and(|attempt| attempt.is_waiting) {
            return lock(&self.turns).end(key);
        }
        match self.spawn_guard(&dir, start) {
            Ok(child) => {
                // While another attempt is starting, its guard is about to move a rank into a cgroup anyway.
                if self.config.cgroups && lock(&self.turns).under_way() <= 1 {
                    cgroup::prepare_migration(child.id());
                }
                lock(&self.attempts)
                    .insert(key, TrackedAttempt { child: Some(child), ..TrackedAttempt::default() });
            }
            Err(error) => {
                lock(&self.attempts).remove(&key);
                lock(&self.turns).end(key);
                if matches!(dir.revoke_token(), Ok(true)) {
                    let reason = format!("its guard could not be started: {error}");
                    self.close_unstarted(key, Outcome::NotStarted(reason));
                } else {
                    tracing::error!(%key, trace = dir.trace(), %error, "a guard could not be started");
                }
            }
        }
    }

    /// Makes the attempt's folder, and returns whether a guard must be started. For a known attempt, it repeats the
    /// last event.
    fn prepare(&self, start: &StartCommand, dir: &AttemptDir) -> Result<bool, String> {
        let key = start.key;
        if !dir.is_absent() {
            match dir.ended() {
                Ok(Some(ended)) => self.report_end(key, ended),
                Ok(None) if lock(&self.attempts).contains_key(&key) => {
                    if let Ok(Some(started)) = dir.started() {
                        self.say(BackendEvent::Started { key, at: started.at });
                    }
                }
                Ok(None) => return Ok(true),
                Err(error) => {
                    tracing::error!(%key, trace = self.dir(key).trace(), %error, "cannot read an attempt's outcome")
                }
            }
            return Ok(false);
        }
        let runtime = start.spec.image.as_ref().and_then(|_| self.runtime.program());
        let devices = self.slots.get().map(GpuSlots::devices);
        let mut given =
            self.provider.provide(&start.spec, &self.config.isolation.config, self.isolation.has_users());
        given.container_options.extend(runtime.iter().flat_map(|_| self.runtime.options()));
        let remote = lock(&self.remote_ranks).get(&key).cloned();
        let neighbours = remote.as_ref().map(|remote| &remote.neighbours[..]);
        let host =
            AttemptHost { config: &self.config, dir: dir.path(), runtime: runtime.as_deref(), neighbours };
        given.only_rank = remote.as_ref().map(|remote| remote.rank as usize);
        let named = remote.as_ref().map(|remote| StartCommand { key: remote.key, ..start.clone() });
        let named = named.as_ref().unwrap_or(start);
        let mut spec = guard_spec(named, &host, devices.as_deref(), Some(&self.isolation), &given)?;
        if let Some(remote) = &remote {
            remote.adapt(&mut spec);
        }
        if let Some(slots) = self.slots.get() {
            slots.assign(start);
        }
        if self.enforces_requests {
            limits::plan(&mut spec, &start.spec.resources);
        }
        let confinement = self.isolation.confine(start, &self.config.datasets, &mut spec, dir.path())?;
        let folders = self.neighbours(key).iter().map(|other| self.dir(*other).path().to_owned()).collect();
        let confinement = confinement.map(|c| c.with_cache(&given.cache).with_neighbours(folders));
        let confine = |folder: &std::path::Path| {
            remote.iter().try_for_each(|remote| remote.write(folder))?;
            confinement.iter().try_for_each(|c| c.write(folder))
        };
        let made = dir.prepare_with(&spec, Binding::to(start.binding), &confine);
        let made = made.map_err(|e| format!("its folder could not be made: {e}"))?;
        if made && !spec.staging.parts.is_empty() {
            self.say(BackendEvent::Staging { key, staging: Box::new(spec.staging) });
        }
        Ok(made)
    }

    fn spawn_guard(&self, dir: &AttemptDir, start: &StartCommand) -> io::Result<Child> {
        let values = if start.secrets.0.is_empty() {
            Stdio::null()
        } else {
            secrets::memory_file(&secrets::encode(&start.secrets))?.into()
        };
        let mut command = Command::new(self.isolation.supervisor());
        command
            .arg("guard")
            .arg(dir.path())
            .env_clear()
            .envs(
                start
                    .spec
                    .image
                    .as_ref()
                    .map_or_else(environment::guard_env, |_| container::client::environment()),
            )
            .envs(environment::SMALL_HEAP)
            .current_dir("/")
            .stdin(values)
            .stdout(Stdio::null())
            .stderr(dir.guard_log()?);
        self.spawn_among_neighbours(start, command)
    }
}
