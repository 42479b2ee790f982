//! Limits how many ranks one peer supervises. Each rank's guard (supervisor process) keeps a connection to the peer, and
//! would lose its lease without one.

use starling_model::Outcome;

/// The most ranks of a cluster, however many files its peer may open.
const RANKS_MAX: usize = 16_000;

/// The ranks that a peer tracks, and how many it can.
pub struct RankLimit {
    pub tracked: usize,
    most: usize,
}

impl RankLimit {
    /// Leaves a quarter of the peer's connections for samples, files and shells.
    pub fn new(connections: usize) -> Self {
        Self { tracked: 0, most: (connections / 4 * 3).min(RANKS_MAX) }
    }

    /// Why the cluster takes no further job, if that is so.
    pub fn why_full(&self) -> Option<String> {
        (self.tracked >= self.most).then(|| self.reason())
    }

    /// Fails if there is no room for an attempt's ranks. One that could never fit counts as a failed start.
    pub fn admit(&self, ranks: usize) -> Result<(), Outcome> {
        if ranks > self.most {
            Err(Outcome::NotStarted(self.reason()))
        } else if self.tracked + ranks > self.most {
            Err(Outcome::Refused(self.reason()))
        } else {
            Ok(())
        }
    }

    fn reason(&self) -> String {
        let advice = if self.most < RANKS_MAX {
            "raise the peer's hard limit on open files"
        } else {
            "divide the machines among several peers"
        };
        format!("its peer supervises at most {} ranks at once; for more, {advice}", self.most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_names_the_limit_and_its_cause() {
        let mut limit = RankLimit::new(896);
        limit.tracked = 670;
        assert_eq!((limit.admit(2), limit.why_full()), (Ok(()), None));
        limit.tracked = 672;
        let why = limit.why_full().expect("it is full");
        assert!(why.contains("at most 672 ranks") && why.contains("open files"), "{why}");
        assert_eq!(limit.admit(672), Err(Outcome::Refused(why.clone())));
        assert_eq!(limit.admit(673), Err(Outcome::NotStarted(why)));
        let why = RankLimit::new(32_768).reason();
        assert!(why.contains("at most 16000 ranks") && why.contains("several peers"), "{why}");
    }
}
