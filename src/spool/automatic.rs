//! The snapshots that Starling takes by itself: periodic ones, and the last one after a notice.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use starling_base::Span;
use starling_data::Error;
use starling_host::clock;

use crate::copy::{self, PARTIAL, Survey};
use crate::dir::Dir;
use crate::{BYPASSED, FOLDER, SAVED, SPOOL, Settings, Spool, barrier, not_taken, queue, settings};

/// The fingerprint that rank 0 wants the other nodes of a gang to confirm.
const PROPOSED: &str = "proposed";
const QUIET_MIN: Span = Span::millis(250);
const QUIET_MAX: Span = Span::secs(5);

/// Watches the checkpoint folder from one node. Only that node can tell which files its processes have open.
#[derive(Debug)]
pub struct Watcher {
    spool: Spool,
    /// This node's number, and how many nodes share the folder. Node 0 takes the snapshots.
    node: u32,
    nodes: u32,
    /// The fingerprint at the previous look.
    seen: Option<String>,
}

impl Watcher {
    /// A watcher for one of the nodes that share a spool.
    pub fn new(spool: Spool, node: u32, nodes: u32) -> Self {
        Self { spool, node, nodes, seen: None }
    }

    /// Takes a snapshot at most once in `every`, until the process is killed. Each new problem goes to `warn`.
    pub fn run(mut self, every: Span, warn: impl Fn(&Error)) -> ! {
        let quiet = every.scale(1, 4).clamp(QUIET_MIN, QUIET_MAX);
        let (mut pause, mut last) = (every, None);
        loop {
            std::thread::sleep(if self.node == 0 { pause } else { quiet }.to_std());
            let looked = self.look();
            pause = if looked == Ok(false) { quiet } else { every };
            if let Err(error) = looked
                && last.replace(error.clone()).as_ref() != Some(&error)
            {
                warn(&error);
            }
        }
    }

    /// Takes a snapshot if the folder has new content, is as it was at the previous look, and has no file open for
    /// writing on any node. Returns whether it did.
    pub fn look(&mut self) -> Result<bool, Error> {
        match self.try_look() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(false),
            other => other.map_err(not_taken),
        }
    }

    fn try_look(&mut self) -> io::Result<bool> {
        let (spool, previous) = (self.spool.open(SPOOL)?, self.seen.take());
        let (settings, confirmation) = (settings(&spool)?, |node: u32| format!("closed-{node}"));
        let proposed: Option<String> = spool.get(PROPOSED);
        if settings.lockstep || self.node > 0 && proposed == spool.get(&confirmation(self.node)) {
            return Ok(false);
        }
        let Some((folder, survey)) = self.spool.unsaved(&spool, settings)? else { return Ok(false) };
        self.seen = Some(survey.fingerprint.clone());
        if previous != self.seen || is_being_written(&self.spool.folder()) {
            return Ok(false);
        }
        if self.node > 0 {
            return spool.set(&confirmation(self.node), &survey.fingerprint).map(|()| false);
        }
        if (1..self.nodes).any(|node| spool.get(&confirmation(node)) != self.seen) {
            return spool.set(PROPOSED, &survey.fingerprint).map(|()| false);
        }
        let _lock = spool.lock()?;
        let began = clock::now();
        // A commit may have held the lock meanwhile.
        if self.spool.unsaved(&spool, settings)?.is_none_or(|(_, now)| now != survey)
            || copy::copy(&folder, &self.spool.folder(), &spool, settings.limits)? != survey
        {
            return Ok(false);
        }
        queue::push(&spool, &spool.at(PARTIAL), queue::next_sequence(&spool), false, began)?;
        spool.set(SAVED, &survey.fingerprint).map(|()| true)
    }
}

/// Whether a visible process has a file below this folder open, or mapped, for writing.
fn is_being_written(folder: &Path) -> bool {
    let names = [folder.to_owned(), folder.canonicalize().unwrap_or_else(|_| folder.to_owned())];
    let inside = |path: &Path| names.iter().any(|folder| path.starts_with(folder));
    let list = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    list(Path::new("/proc")).any(|process| {
        // The mode of a descriptor's link says how it was opened.
        let writes = |fd: &Path| fd.symlink_metadata().is_ok_and(|meta| meta.mode() & 0o200 != 0);
        let maps = || fs::read(process.join("maps")).unwrap_or_default();
        let mapped = |line: &str| {
            line.contains(" rw-s ") && line.find('/').is_some_and(|at| inside(Path::new(&line[at..])))
        };
        list(&process.join("fd")).any(|fd| fs::read_link(&fd).is_ok_and(|file| inside(&file)) && writes(&fd))
            || String::from_utf8_lossy(&maps()).lines().any(mapped)
    })
}

impl Spool {
    /// The checkpoint folder, if it holds something newer than the last snapshot.
    fn unsaved(&self, spool: &Dir, settings: Settings) -> io::Result<Option<(Dir, Survey)>> {
        let folder = self.open(FOLDER).ok().filter(|_| spool.get::<bool>(BYPASSED).is_none());
        let Some(folder) = folder else { return Ok(None) };
        let survey = copy::survey(&folder, settings.limits, &mut |_| {})?;
        let is_new = survey.files > 0 && spool.get(SAVED).as_ref() != Some(&survey.fingerprint);
        Ok((is_new || settings.lockstep).then_some((folder, survey)))
    }

    /// A supervisor notes that one of `ranks` has ended, and whether it exited by itself after a notice.
    pub fn note_exit(&self, rank: u32, ranks: u32, after_notice: bool) -> io::Result<()> {
        Dir::open(&self.0)?.set(&format!("exit-{rank}"), &(ranks, after_notice))
    }

    /// Whether every rank exited by itself after a notice. None until that is known.
    pub fn exited_after_notice(&self) -> Option<bool> {
        let root = Dir::open(&self.0).ok()?;
        let exit = |rank: u32| root.get::<(u32, bool)>(&format!("exit-{rank}"));
        (0..exit(0)?.0).try_fold(true, |all, rank| Some(all & exit(rank)?.1))
    }

    /// Moves the checkpoint folder into the spool, if all ranks succeeded or exited after a notice, and it has new content. Call it
    /// only when no process of the attempt is left. It may be repeated.
    pub fn take_last(&self) -> io::Result<()> {
        if self.exited_after_notice() != Some(true) {
            return Ok(());
        }
        let spool = self.open(SPOOL)?;
        let settings = settings(&spool)?;
        let Some((folder, survey)) = self.unsaved(&spool, settings)? else { return Ok(()) };
        let began = clock::now();
        copy::prepare_in_place(&folder, &self.folder(), &survey)?;
        let sequence = match settings.lockstep {
            true => barrier::rounds(&spool).saturating_mul(2).saturating_add(1),
            false => queue::next_sequence(&spool),
        };
        queue::push(&spool, &self.folder(), sequence, false, began)
    }
}
