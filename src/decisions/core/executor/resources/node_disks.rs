//! Keeps each job off the nodes that lack its declared datasets, its volumes or its program, or whose disks have no
//! room for its files or its tenant.
//!
//! Only a backend whose nodes have disks of their own reports any. Without a report, every node suits every job.

use starling_base::share::WHOLE_SHARE;
use starling_base::text::{WORDS_MAX, words};
use starling_base::{Bytes, JobId};
use starling_model::NodeCapacity;
use starling_model::cause::TOO_FEW_NODES_SUIT;
use starling_model::spec::limits::LIST_MAX;
use starling_protocol::disks::NodeDisk;
use starling_protocol::message::{Claim, Terms};
use starling_scheduler::books::{Need, excluding, fits_empty};

use crate::executor::{Context, Executor, Gates};

/// The most nodes that an explanation names.
const NAMED_MAX: usize = 2;

/// The reason why a node's disk does not suit a job.
enum Obstacle<'a> {
    Dataset(&'a str),
    Volume,
    Program,
    WasFull,
    Share { tenant: &'a str, remedy: &'a str },
    Room { needed: u64, room: u64 },
}

fn obstacle<'a>(
    cx: &Context,
    disk: &'a NodeDisk,
    job: JobId,
    claim: &'a Claim,
    terms: &'a Terms,
) -> Option<Obstacle<'a>> {
    if let Some((tenant, remedy)) = disk.state.crowded.get_key_value(&claim.birth.tenant)
        && cx.crowding.delays(job, claim.epoch)
    {
        return Some(Obstacle::Share { tenant, remedy });
    }
    if disk.lacks_volume_of.contains(&job) {
        return Some(Obstacle::Volume);
    }
    if disk.lacks_program_of.contains(&job) {
        return Some(Obstacle::Program);
    }
    if disk.lacks_room_for.contains(&job) {
        return Some(Obstacle::WasFull);
    }
    let needs = terms.needs.as_ref()?;
    let is_absent = |name: &&String| disk.datasets.as_ref().is_some_and(|own| !own.contains(*name));
    if let Some(name) = needs.declared.iter().take(LIST_MAX).find(is_absent) {
        return Some(Obstacle::Dataset(name));
    }
    let trees = needs.datasets.iter().map(|dataset| &dataset.tree).chain(&needs.streamed).take(LIST_MAX);
    disk.state.shortage(trees).map(|(needed, room)| Obstacle::Room { needed, room })
}

fn describe(unsuitable: &[(&NodeDisk, Obstacle)]) -> String {
    let one = |(NodeDisk { name, .. }, obstacle): &(&NodeDisk, Obstacle)| match obstacle {
        Obstacle::Dataset(dataset) => format!("node {name} lacks the declared dataset {dataset}"),
        Obstacle::Volume => format!("node {name} lacked one of its volumes when it was last tried"),
        Obstacle::Program => format!("node {name} lacked its program when it was last tried"),
        Obstacle::WasFull => format!("the disk of node {name} was too full for it when it was last tried"),
        Obstacle::Share { tenant, remedy } => {
            format!("tenant {tenant} {WHOLE_SHARE} the disk of node {name} ({remedy})")
        }
        Obstacle::Room { needed, room } => format!(
            "node {name} has room for {} of the job's {} of data (see `starling storage show`)",
            Bytes(*room),
            Bytes(*needed)
        ),
    };
    let mut parts: Vec<String> = unsuitable.iter().take(NAMED_MAX).map(one).collect();
    let more = unsuitable.len() - parts.len();
    parts.extend((more > 0).then(|| format!("and {more} more")));
    parts.join(", ")
}

impl Executor {
    /// Applies a new report of the nodes' disks, also to the requests that are already waiting.
    pub fn on_node_disks(&mut self, cx: &mut Context, gates: &mut Gates, disks: Vec<NodeDisk>) {
        let old = std::mem::replace(&mut self.node_disks, disks);
        let binds_any = |disk: &NodeDisk| {
            !disk.state.crowded.is_empty()
                || !disk.lacks_volume_of.is_empty()
                || !disk.lacks_program_of.is_empty()
                || !disk.lacks_room_for.is_empty()
        };
        let concerns_all = old.iter().chain(&self.node_disks).any(binds_any);
        if self.refresh_usable_nodes(cx, concerns_all) {
            self.capacity_changed(cx, gates);
        }
    }

    /// Works out again which nodes the waiting requests may use, and says whether that has changed for any.
    pub(crate) fn refresh_usable_nodes(&mut self, cx: &Context, concerns_all: bool) -> bool {
        let mut changed = Vec::new();
        for (job, waiting) in self.requests.iter().filter(|(_, w)| concerns_all || w.terms.needs.is_some()) {
            let key = waiting.key(*job);
            let new = self.queue_entry(cx, &waiting.claim, &waiting.terms);
            if self.sched.waits_for(&key) && self.sched.request(&key).is_some_and(|old| old.need != new.need)
            {
                changed.push((key, new));
            }
        }
        let has_changed = !changed.is_empty();
        for (key, request) in changed {
            self.sched.join(key, request, cx.now.mono);
        }
        has_changed
    }

    fn unsuitable<'a>(
        &'a self,
        cx: &Context,
        claim: &'a Claim,
        terms: &'a Terms,
    ) -> Vec<(&'a NodeDisk, Obstacle<'a>)> {
        if self.node_disks.is_empty() {
            return Vec::new();
        }
        // An id is a hash, which is too costly to compute for each of a thousand nodes.
        let job = claim.birth.id();
        self.node_disks
            .iter()
            .filter_map(|disk| Some((disk, obstacle(cx, disk, job, claim, terms)?)))
            .collect()
    }

    pub(crate) fn on_suitable_nodes(&self, cx: &Context, need: Need, claim: &Claim, terms: &Terms) -> Need {
        let mut groups = self.barred_groups(cx, claim, terms);
        groups.extend(self.unsuitable(cx, claim, terms).iter().map(|(disk, _)| disk.group));
        excluding(need, &groups)
    }

    /// Returns the unsuitable nodes that could otherwise run a rank and, if any node is unsuitable, all usable nodes.
    fn ruled_out<'a>(
        &'a self,
        cx: &Context,
        claim: &'a Claim,
        terms: &'a Terms,
    ) -> (Vec<(&'a NodeDisk, Obstacle<'a>)>, Vec<NodeCapacity>) {
        let mut out = self.unsuitable(cx, claim, terms);
        if out.is_empty() {
            return (out, Vec::new());
        }
        let usable = self.sched.books().usable(&cx.cfg.nodes, claim.nodes > 1 && !terms.loose);
        let usable = self.rentals.with_spare(usable.unwrap_or_else(|| cx.cfg.nodes.clone()));
        let fits = |node| fits_empty(std::slice::from_ref(node), 1, &claim.resources);
        out.retain(|(disk, _)| usable.get(usize::from(disk.group)).is_some_and(fits));
        (out, usable)
    }

    /// Refuses a job for which too few nodes are suitable, so that it goes to another cluster and blocks no job here.
    pub(crate) fn too_few_nodes_suit(&self, cx: &Context, claim: &Claim, terms: &Terms) -> Option<String> {
        let (out, mut usable) = self.ruled_out(cx, claim, terms);
        if out.is_empty() || !fits_empty(&usable, claim.nodes, &claim.resources) {
            return None;
        }
        for (disk, _) in &out {
            usable[usize::from(disk.group)].count = 0;
        }
        (!fits_empty(&usable, claim.nodes, &claim.resources))
            .then(|| words(&format!("{TOO_FEW_NODES_SUIT}: {}", describe(&out)), WORDS_MAX))
    }

    /// Why a waiting job does not get certain nodes, even if they are free.
    pub(crate) fn unsuitable_text(&self, cx: &Context, job: &JobId) -> Option<String> {
        let waiting = self.requests.get(job).filter(|waiting| !waiting.blocked)?;
        let (out, _) = self.ruled_out(cx, &waiting.claim, &waiting.terms);
        (!out.is_empty())
            .then(|| words(&format!("it waits for another node, because {}", describe(&out)), WORDS_MAX))
    }
}
