//! Confines a job with Landlock, where the peer may not create namespaces.
//!
//! Landlock only grants access, to a folder and everything below it. To keep a path out, the folders above it get no
//! rule, and each of their other entries gets its own. So a job cannot create files directly in those folders.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Context;
use landlock::{
    ABI, Access as _, AccessFs, BitFlags, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreated, RulesetCreatedAttr, RulesetStatus, Scope,
};
use rustix::fs::OFlags;

use super::Confinement;
use super::layers::{Access, Layers};
use super::mounts::open_real;

/// Before this version, a job could truncate any file.
const OLDEST: ABI = ABI::V3;
const NEWEST: ABI = ABI::V9;

fn strict() -> Ruleset {
    Ruleset::default().set_compatibility(CompatLevel::HardRequirement)
}

/// Whether this kernel can keep a job from signalling other processes.
pub fn scopes_signals() -> bool {
    strict().scope(Scope::Signal).is_ok()
}

/// Whether this kernel can keep a job from connecting to a Unix socket by its path.
pub fn covers_sockets() -> bool {
    strict().handle_access(AccessFs::ResolveUnix).is_ok()
}

/// Enters a domain that restricts nothing of use, because no process in a domain can trace one outside it or open its
/// /proc entries, whatever their users are. Returns whether it did.
pub fn forbid_tracing() -> bool {
    let enter = || -> anyhow::Result<RulesetStatus> {
        let created = strict().handle_access(AccessFs::MakeBlock | AccessFs::Refer)?.create()?;
        Ok(created.add_rule(PathBeneath::new(PathFd::new("/")?, AccessFs::Refer))?.restrict_self()?.ruleset)
    };
    enter().is_ok_and(|status| status == RulesetStatus::FullyEnforced)
}

pub fn enter(confinement: &Confinement, layers: &Layers) -> anyhow::Result<()> {
    let required = strict().handle_access(AccessFs::from_all(OLDEST));
    let required = required.ok().context("this kernel has no Landlock, or one from before Linux 6.2")?;
    let mut ruleset =
        required.set_compatibility(CompatLevel::BestEffort).handle_access(AccessFs::from_all(NEWEST))?;
    if confinement.tenancy.is_some() {
        ruleset = ruleset.scope(Scope::Signal | Scope::AbstractUnixSocket)?;
    }
    // A rule for listing a folder also applies to the hidden folders below it, which must not show other tenants' names.
    let mut rules = Rules { created: ruleset.create()?, layers, lists_all: confinement.tenancy.is_none() };
    let root = Path::new("/");
    rules.grant(root, open_real(root)?, layers.default)?;
    for layer in layers.list.iter().filter(|layer| layer.access != Access::Hidden) {
        rules.grant(&layer.path, open_real(&layer.path)?, layer.access)?;
    }
    let status = rules.created.restrict_self()?;
    anyhow::ensure!(status.ruleset != RulesetStatus::NotEnforced, "the kernel does not enforce Landlock");
    Ok(())
}

struct Rules<'a> {
    created: RulesetCreated,
    layers: &'a Layers,
    lists_all: bool,
}

fn rights(access: Access) -> BitFlags<AccessFs> {
    match access {
        Access::Hidden => BitFlags::EMPTY,
        Access::ReadOnly => AccessFs::from_read(NEWEST) | AccessFs::ResolveUnix,
        Access::Writable => AccessFs::from_all(NEWEST),
    }
}

impl Rules<'_> {
    /// Gives this access to everything below `path`, as far as no other layer decides.
    fn grant(&mut self, path: &Path, file: File, access: Access) -> anyhow::Result<()> {
        let (layers, kind) = (self.layers, file.metadata()?.file_type());
        let below = || layers.list.iter().filter(|layer| layer.path != path && layer.path.starts_with(path));
        let common = below().map(|layer| layer.access).fold(access, Access::min);
        let mut granted = rights(common);
        if !kind.is_dir() {
            granted &= AccessFs::from_file(NEWEST);
        } else if self.lists_all {
            granted |= AccessFs::ReadDir;
        }
        if !granted.is_empty() && !kind.is_symlink() {
            (&mut self.created).add_rule(PathBeneath::new(&file, granted))?;
        }
        if common == access {
            return Ok(());
        }
        // A folder that cannot be listed may still lead to a layer.
        let listed = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
        let known =
            below().filter_map(|layer| Some(path.join(layer.path.strip_prefix(path).ok()?.iter().next()?)));
        for child in listed.chain(known).collect::<BTreeSet<_>>() {
            let flags = (OFlags::PATH | OFlags::NOFOLLOW).bits() as i32;
            if layers.list.iter().all(|layer| layer.path != child)
                && let Ok(file) = OpenOptions::new().read(true).custom_flags(flags).open(&child)
            {
                self.grant(&child, file, access)?;
            }
        }
        Ok(())
    }
}
