//! Decides which waiting jobs are interchangeable. They share a queue ("line"), of which only the first few jobs (the
//! "head") are reconciled. The others are "dormant" until they move up.

use serde::Serialize;
use starling_base::{Home, PeerName, WallTime};
use starling_model::JobRecord;
use starling_model::spec::{Resources, after};
use starling_scheduler::placement::{Deferral, START_MARGIN};

use super::similar::LineChoice;
pub(super) use crate::register::acceptor::likeness::is_plain;
use crate::register::acceptor::likeness::{Likeness, Size, hash, request, waits_alone};

/// What the jobs of one line have in common.
#[derive(Serialize)]
enum Class<'a, R> {
    /// Jobs that wait for a majority of these replicas to return, and have this tenant and priority.
    Stranded(&'a [Home], &'a str, u8),
    /// Jobs that wait for these jobs to end. A line wakes in order of age, so each tenant and priority has its own.
    After(Vec<&'a after::After>, &'a str, u8),
    /// Jobs that wait to be released.
    Held,
    /// Jobs that start after this time, and have this tenant and priority.
    Later(WallTime, &'a str, u8),
    /// Jobs that cannot get their code, for this reason, and have this tenant and priority.
    Code(&'a str, &'a str, u8),
    /// Jobs that wait for capacity, and that every cluster treats alike.
    Capacity(R),
    /// Jobs that wait until this time for these rates of this cluster, which has room for jobs of this size and tenant.
    ///
    /// The last field is their `start_by` in units of `START_MARGIN`. Only the head is decided again when the cluster
    /// fills up, so it must not be due much later than the jobs behind it.
    Deferred(WallTime, u64, &'a PeerName, &'a Resources, u32, &'a str, Option<u64>),
}

/// Computes the line of a waiting job.
///
/// The job is `stranded` if a majority of its replicas is lost. `lacks_code` says why its code is unavailable, if so. A
/// job that has run before, or that has a change under way, has state of its own and is in no line.
///
/// A line wakes in order of age, so each `submitter` who takes turns has lines of its own.
///
/// The line's id hashes the replicas up to the coordinator. A change of liveness therefore changes the coordinator of
/// all jobs of a line or of none, and it is enough to look at the first of them. A dormant job that is stranded changes
/// its line when it wakes.
///
/// Whatever this reads of a record must also be part of its [`Likeness`].
pub(super) fn line_of(
    record: &JobRecord,
    coordinator: Option<&PeerName>,
    stranded: bool,
    lacks_code: Option<&str>,
    deferral: Option<&Deferral>,
    submitter: Option<&str>,
    now: WallTime,
) -> Option<LineChoice> {
    if !is_plain(record) || waits_alone(record) {
        return None;
    }
    let after: Vec<_> = record.waits_for().map(|(_, after)| after).collect();
    let spec = &record.spec;
    let class = if stranded {
        Class::Stranded(record.homes(), &spec.tenant, spec.priority)
    } else if !after.is_empty() {
        Class::After(after, &spec.tenant, spec.priority)
    } else if record.held.is_some() {
        Class::Held
    } else if let Some(start) = record.starts_later(now) {
        Class::Later(start, &spec.tenant, spec.priority)
    } else if let Some(d) = deferral {
        let start_by = spec.requirements.start_by.map(|by| by.time(record.submitted_at));
        let due = start_by.map(|at| at.0 / START_MARGIN.as_millis());
        Class::Deferred(d.until, d.rates, &d.cluster, &spec.resources, spec.nodes, &spec.tenant, due)
    } else if let Some(why) = lacks_code {
        Class::Code(why, &spec.tenant, spec.priority)
    } else {
        Class::Capacity(request(spec))
    };
    let homes = record.homes();
    let passed_over =
        homes.iter().position(|replica| Some(&replica.peer) == coordinator).unwrap_or(homes.len());
    let mut family = hash(&(&class, &homes[..passed_over], coordinator))?;
    if let Some(submitter) = submitter {
        family = hash(&(family, submitter))?;
    }
    let size = Size::of(spec);
    Some(match class {
        Class::Capacity(_) => LineChoice {
            line: own_line(family, size)?,
            family: spec.groups.list.is_empty().then_some((family, size, record.submitted_at)),
        },
        _ => LineChoice { line: family, family: None },
    })
}

/// Derives the result of `line_of` for a job from its result for another job of the same cohort, which is a set of jobs
/// with the same `Likeness`.
pub(super) fn line_like(other: &LineChoice, job: &Likeness) -> Option<LineChoice> {
    let Some((family, ..)) = other.family else { return Some(*other) };
    Some(LineChoice { line: own_line(family, job.size)?, family: Some((family, job.size, job.submitted_at)) })
}

fn own_line(family: u64, size: Size) -> Option<u64> {
    hash(&(family, size.memory, size.runtime))
}
