//! A sweep: an array whose jobs, the trials, differ in named parameters.
//!
//! The array's record has the [`Sweep`] and the job as it was written. A trial's record has only its own
//! [`parameters`], and their values in place of each `{name}`, so backends know nothing of sweeps.

pub mod change;
pub(crate) mod fill;
mod placeholders;
pub mod script;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_base::CompactCollect;

use super::reserved::Environment;
use super::{JobSpec, Run};

/// The most parameters of one sweep.
pub const PARAMETERS_MAX: usize = 32;
/// The longest name of a parameter.
pub const NAME_BYTES_MAX: usize = 64;
/// The longest value of a parameter.
pub const VALUE_BYTES_MAX: usize = 1_024;
/// The most bytes of a sweep in its array's record.
pub const SWEEP_BYTES_MAX: usize = 32 * 1_024;

/// One trial's values, as they were spelled, by name.
pub type Parameters = BTreeMap<String, String>;

/// The parameters of all trials. A trial's position is its index in the array.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sweep {
    /// Every combination of these parameters' values. The last parameter changes fastest.
    Grid(Vec<(String, Axis)>),
    /// The trials one by one.
    Trials {
        /// The names of the parameters.
        names: Vec<String>,
        /// Each trial's values, in the order of `names`.
        rows: Vec<Vec<String>>,
    },
}

/// The values of one parameter of a grid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Axis {
    /// A list of values.
    Values(Vec<String>),
    /// The whole numbers from the first to the second, both included.
    Range(i32, i32),
}

impl Axis {
    /// Reads a range such as `1..3`, which may be empty. A number such as `01` would lose its spelling, and is no bound.
    pub fn range(text: &str) -> Option<Self> {
        let bound = |text: &str| text.parse::<i32>().ok().filter(|number| number.to_string() == text);
        let (first, last) = text.split_once("..")?;
        Some(Self::Range(bound(first)?, bound(last)?))
    }

    /// How many values it has.
    pub fn count(&self) -> u64 {
        match self {
            Self::Values(values) => values.len() as u64,
            Self::Range(first, last) => u64::try_from(i64::from(*last) - i64::from(*first) + 1).unwrap_or(0),
        }
    }

    /// The values in their order.
    pub fn values(&self) -> impl Iterator<Item = String> {
        (0..self.count()).filter_map(move |position| self.value(position))
    }

    fn value(&self, position: u64) -> Option<String> {
        match self {
            Self::Values(values) => values.get(usize::try_from(position).ok()?).cloned(),
            Self::Range(first, _) => Some(i64::from(*first).checked_add_unsigned(position)?.to_string()),
        }
    }
}

impl Sweep {
    /// How many trials it has.
    pub fn count(&self) -> u64 {
        match self {
            Self::Grid(axes) => axes.iter().fold(1, |count, (_, axis)| axis.count().saturating_mul(count)),
            Self::Trials { rows, .. } => rows.len() as u64,
        }
    }

    /// Each parameter with its values, in the order in which they were written.
    pub fn columns(&self) -> Vec<(&str, Vec<String>)> {
        match self {
            Self::Grid(axes) => axes.iter().map(|(name, axis)| (&**name, axis.values().collect())).collect(),
            Self::Trials { names, rows } => {
                let column =
                    |at: usize| rows.iter().filter_map(|row| row.get(at).cloned()).collect::<Vec<_>>();
                names.iter().enumerate().map(|(at, name)| (&**name, column(at))).collect()
            }
        }
    }

    /// The parameters of the trial with this index.
    pub fn trial(&self, index: u32) -> Option<Parameters> {
        match self {
            Self::Grid(axes) => {
                let mut parameters = Parameters::new();
                let mut rest = u64::from(index);
                for (name, axis) in axes.iter().rev() {
                    parameters.insert(name.clone(), axis.value(rest.checked_rem(axis.count())?)?);
                    rest /= axis.count();
                }
                (rest == 0).then_some(parameters)
            }
            Self::Trials { names, rows } => {
                Some(names.iter().cloned().zip(rows.get(index as usize)?.iter().cloned()).compact_collect())
            }
        }
    }
}

/// The parameters of a trial, or of a job that continues one, also if a generated [`script`] picks them. Other jobs
/// have none.
pub fn parameters(spec: &JobSpec) -> Parameters {
    let own = spec.options().parameters;
    if own.is_empty() { generated(spec).unwrap_or_default() } else { own }
}

fn generated(spec: &JobSpec) -> Option<Parameters> {
    let index = spec.env.variable("STARLING_ARRAY_INDEX")?.parse().ok()?;
    let text = match &spec.run {
        Run::Script(script) => script,
        Run::Argv(words) => words.last()?,
        Run::Image => return None,
    };
    Some(script::GeneratedScript::read(text)?.trial(index))
}
