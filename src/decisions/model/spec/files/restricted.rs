//! How restricted datasets narrow the placement of a job that reads them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{FilesSpec, Restriction};
use crate::JobSpec;
use crate::spec::{PlacementSpec, origin, reserved};

/// How the datasets of a job have narrowed its placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Restricted {
    /// What all of its datasets allow.
    pub to: Restriction,
    /// The regions and compliance domains that the job itself asked for.
    pub asked: Restriction,
}

impl JobSpec {
    /// Where the job's datasets allow its files to go, if they restrict that.
    pub fn restriction(&self) -> Option<&Restriction> {
        Some(&self.files.as_ref()?.restricted.as_ref()?.to)
    }

    /// Where the job's code may have been uploaded, which happens before its datasets narrow the placement.
    pub fn upload_placement(&self) -> PlacementSpec {
        let restricted = self.files.as_ref().and_then(|files| files.restricted.as_ref());
        restricted.map_or_else(|| self.placement.clone(), |restricted| restricted.asked.placement())
    }

    /// Narrows the placement to what a dataset allows. Returns false, and changes nothing, if no region would be left.
    #[must_use]
    pub fn restrict(&mut self, to: &Restriction) -> bool {
        if to.is_none() {
            return true;
        }
        let asked = Restriction::of(&self.placement);
        let so_far = self.restriction().cloned().unwrap_or_default();
        let (Some(narrowed), Some(to)) = (asked.and(to), so_far.and(to)) else { return false };
        let files = self.files.get_or_insert_default();
        let asked = files.restricted.take().map_or(asked, |earlier| earlier.asked);
        files.restricted = Some(Restricted { to, asked });
        self.placement.regions = narrowed.regions;
        self.placement.compliance = narrowed.compliance;
        true
    }

    /// The spec without what the accepting peer has filled in, which may differ when the same job file is sent again.
    pub fn as_submitted(&self) -> Self {
        let mut spec = Self { image_digest: None, submitted_by: None, ..origin::untied(self.clone()) };
        origin::forget_folder(&mut spec);
        reserved::IMAGE_ARCHITECTURES.remove(&mut spec.env);
        let mut options = spec.options();
        if !options.groups.is_empty() || !options.inputs.is_empty() {
            options.inputs.clear();
            for own in options.groups.values_mut() {
                own.image_digest = None;
                own.architectures = None;
            }
            spec.set_options(&options);
        }
        if let Some(checkpoint) = spec.checkpoint.as_mut()
            && self.requirements.checkpoint_auto
        {
            checkpoint.every = None;
        }
        if let Some(mut files) = spec.files.take() {
            files.datasets.clear();
            if let Some(Restricted { asked, .. }) = files.restricted.take() {
                spec.placement.regions = asked.regions;
                spec.placement.compliance = asked.compliance;
            }
            spec.files = (files != FilesSpec::default()).then_some(files);
        }
        spec
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec_input::parse_spec;

    fn to(regions: &[&str], compliance: &[&str]) -> Restriction {
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        Restriction { regions: owned(regions), compliance: owned(compliance) }
    }

    #[test]
    fn each_dataset_narrows_the_placement_and_that_can_be_undone() {
        let asked = parse_spec(b"run: x\nplacement: {regions: [us, eu, uk]}").expect("a job").spec;
        let mut spec = asked.clone();
        assert!(spec.restrict(&Restriction::default()) && spec == asked);
        assert!(spec.restrict(&to(&["eu", "uk", "ch"], &[])) && spec.restrict(&to(&[], &["gdpr"])));
        assert_eq!(Restriction::of(&spec.placement), to(&["eu", "uk"], &["gdpr"]));
        assert_eq!(spec.restriction(), Some(&to(&["eu", "uk", "ch"], &["gdpr"])));

        let narrowed = spec.clone();
        assert!(!spec.restrict(&to(&["ch", "us"], &[])), "an empty list would allow every region");
        assert_eq!((&spec, spec.as_submitted()), (&narrowed, asked));
    }
}
