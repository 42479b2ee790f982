//! The features that a run may use, and the mix of them that a seed draws.

use starling_base::Rng;

/// A feature of the product that a run uses. docs/development/simulation.md describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Form {
    Files,
    Checkpoints,
    Datasets,
    Objects,
    Groups,
    Limited,
    Reserved,
    Queue,
    Arrays,
    Dependencies,
    Shares,
    Keys,
    Five,
    Members,
    Recover,
    Upgrade,
    Services,
    Busy,
    Grace,
    Gangs,
    Pause,
    Logs,
    Rented,
    Hangs,
    Later,
    Queuing,
    Turns,
    Caps,
}

/// The part of the seeds that draws each. The costly ones are rarer.
const CHANCES: [(Form, f64); 28] = [
    (Form::Files, 0.2),
    (Form::Checkpoints, 0.2),
    (Form::Datasets, 0.15),
    (Form::Objects, 0.15),
    (Form::Groups, 0.3),
    (Form::Limited, 0.3),
    (Form::Reserved, 0.2),
    (Form::Queue, 0.08),
    (Form::Arrays, 0.25),
    (Form::Dependencies, 0.3),
    (Form::Shares, 0.3),
    (Form::Keys, 0.6),
    (Form::Five, 0.15),
    (Form::Members, 0.2),
    (Form::Recover, 0.15),
    (Form::Upgrade, 0.25),
    (Form::Services, 0.15),
    (Form::Busy, 0.25),
    (Form::Grace, 0.2),
    (Form::Gangs, 0.15),
    (Form::Pause, 0.5),
    (Form::Logs, 0.5),
    // About half of these seeds drop it again: see `Form::excludes`.
    (Form::Rented, 0.25),
    (Form::Hangs, 0.4),
    // It mostly adds waiting time, so it has seeds of its own.
    (Form::Later, 0.0),
    (Form::Queuing, 0.15),
    (Form::Turns, 0.25),
    (Form::Caps, 0.2),
];

impl Form {
    pub fn all() -> impl Iterator<Item = Form> {
        CHANCES.into_iter().map(|(form, _)| form)
    }

    /// Those that a seed may draw.
    pub fn drawn() -> impl Iterator<Item = Form> {
        CHANCES.into_iter().filter(|(_, chance)| *chance > 0.0).map(|(form, _)| form)
    }

    /// Whether no seed draws both. The checks of reservations and services assume that nodes stay, and a cluster with a
    /// scheduler of its own has no pools.
    pub fn excludes(self, earlier: Form) -> bool {
        self == Form::Rented && matches!(earlier, Form::Reserved | Form::Services | Form::Busy)
    }

    /// Its name in options and reports.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// A set of features.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Mix(u32);

impl Mix {
    pub fn draw(seed: u64) -> Self {
        Self::draw_up_to(seed, CHANCES[CHANCES.len() - 1].0)
    }

    /// The mix that a seed drew when `newest` was the newest feature.
    pub fn draw_up_to(seed: u64, newest: Form) -> Self {
        let mut rng = Rng::new(seed ^ 0x006d_6978);
        let mut mix = Self::default();
        for (form, chance) in CHANCES {
            if form <= newest && rng.chance(chance) && !mix.forms().any(|earlier| form.excludes(earlier)) {
                mix.add(form);
            }
        }
        mix
    }

    pub fn has(self, form: Form) -> bool {
        self.0 >> form as u32 & 1 == 1
    }

    /// Adds a feature and what it builds on.
    pub fn add(&mut self, form: Form) {
        self.0 |= 1 << form as u32;
        if form == Form::Later {
            self.add(Form::Arrays);
        }
        if matches!(form, Form::Gangs | Form::Queuing) {
            self.add(Form::Checkpoints);
        }
        if matches!(form, Form::Checkpoints | Form::Datasets) {
            self.add(Form::Files);
        }
    }

    pub fn forms(self) -> impl Iterator<Item = Form> {
        Form::all().filter(move |form| self.has(*form))
    }

    pub fn pairs(self) -> impl Iterator<Item = (Form, Form)> {
        self.forms().flat_map(move |a| self.forms().filter(move |b| a < *b).map(move |b| (a, b)))
    }
}

impl FromIterator<Form> for Mix {
    fn from_iter<I: IntoIterator<Item = Form>>(forms: I) -> Self {
        let mut mix = Self::default();
        forms.into_iter().for_each(|form| mix.add(form));
        mix
    }
}

impl std::fmt::Debug for Mix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.forms().map(Form::name).collect::<Vec<_>>().join(" "))
    }
}
