//! Keeps a job from starting on a node where one of its volumes is absent or hangs.

use super::Guard;
use crate::environment;
use crate::isolation::volumes::VolumePlan;

impl Guard {
    /// Comes before the request to begin, so that no rank of a gang runs if one node lacks a volume.
    pub(super) fn check_volumes_first(&self) -> Result<(), String> {
        let mut env = self.spec.ranks.first().map(|rank| rank.env.clone()).unwrap_or_default();
        let mut go_on = || match self.dir.stop() {
            Ok(Some(_)) => Err("the attempt was stopped before the job started".into()),
            _ => Ok(()),
        };
        VolumePlan::take(&mut env)?.asked_for().check(self.dir.path(), &mut go_on).map(drop)
    }

    /// The error is why the attempt does not begin.
    pub(super) fn check_volumes(&mut self) -> Result<(), String> {
        // All ranks have the same plan.
        let mut env = self.spec.ranks.first().map(|rank| rank.env.clone()).unwrap_or_default();
        let folder = self.dir.path().to_owned();
        let warnings = VolumePlan::take(&mut env)?.check(&folder, &mut || {
            self.look();
            self.check_start()
        })?;
        if let Some(rank) = self.spec.ranks.first_mut() {
            warnings.iter().for_each(|text| environment::add_warning(&mut rank.env, text));
        }
        Ok(())
    }
}
