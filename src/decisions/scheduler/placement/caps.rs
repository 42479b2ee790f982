//! Rules out the clusters whose caps on a tenant could never admit a job.

use starling_model::report::caps::{self, Cap};
use starling_model::report::labels::UnmetLabel;
use starling_model::spec::{JobSpec, sbatch};

use super::reason::Reason;
use super::site::Site;

fn caps_at(site: &Site, tenant: &str) -> Vec<Cap> {
    let capacity = site.report().and_then(|report| report.capacity.as_ref());
    capacity.map(|capacity| caps::of_tenant(&capacity.labels, tenant)).unwrap_or_default()
}

/// Why the caps leave a job too few nodes. `accepted` has a flag for each model in `names`, and `fits` says whether the
/// empty cluster has room on the models with these flags.
pub(super) fn unmet(
    spec: &JobSpec,
    site: &Site,
    accepted: &[bool],
    names: &[String],
    fits: impl Fn(&[bool]) -> bool,
) -> Option<Reason> {
    let caps = caps_at(site, &spec.tenant);
    let reason = |wanted| Some(Reason::Label { key: UnmetLabel::Cap.key(), wanted, have: None });
    if !caps.is_empty()
        && site.report()?.capacity.as_ref()?.backend == "slurm"
        && sbatch::may_take_unstated_gpus(spec)
    {
        return reason(caps::UNCOUNTED.into());
    }
    let milli = spec.gpus_milli();
    let mut allowed = None;
    for cap in caps.iter().filter(|cap| cap.milli() < milli) {
        let allowed: &mut Vec<bool> = allowed.get_or_insert_with(|| accepted.to_vec());
        for (flag, name) in allowed.iter_mut().zip(names) {
            *flag &= !cap.covers(name);
        }
        if !fits(allowed) {
            return reason(cap.too_small_for(milli));
        }
    }
    None
}

/// Whether several groups of one job stay within the caps together. A group counts against a cap if every model that it
/// accepts at the cluster does.
pub(super) fn admit_together(site: &Site, groups: &[&(&JobSpec, Vec<bool>)], names: &[String]) -> bool {
    let Some((first, _)) = groups.first() else { return true };
    caps_at(site, &first.tenant).iter().all(|cap| {
        let is_confined = |accepted: &[bool]| {
            let models = site.shapes.iter().filter_map(|shape| shape.model).map(usize::from);
            models
                .filter(|at| accepted.get(*at) == Some(&true))
                .filter_map(|at| names.get(at))
                .all(|name| cap.covers(name))
        };
        let counted = groups.iter().filter(|(_, accepted)| is_confined(accepted));
        counted.map(|(spec, _)| spec.gpus_milli()).sum::<u64>() <= cap.milli()
    })
}
