//! Limits how many ranks one peer supervises. Each rank's guard (supervisor process) keeps a connection to the peer, and
//! would lose its lease without one.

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

    /// Says why there is no room for so many more ranks, if there is none.
    pub fn admit(&self, ranks: usize) -> Result<(), String> {
        if self.tracked + ranks <= self.most {
            return Ok(());
        }
        let advice = if self.most < RANKS_MAX {
            "raise the peer's hard limit on open files"
        } else {
            "divide the machines among several peers"
        };
        Err(format!("its peer supervises at most {} ranks at once; for more, {advice}", self.most))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_names_the_limit_and_its_cause() {
        let mut limit = RankLimit::new(896);
        limit.tracked = 670;
        assert_eq!(limit.admit(2), Ok(()));
        let why = limit.admit(3).expect_err("too many");
        assert!(why.contains("at most 672 ranks") && why.contains("open files"), "{why}");
        let why = RankLimit::new(32_768).admit(16_001).expect_err("too many");
        assert!(why.contains("at most 16000 ranks") && why.contains("several peers"), "{why}");
    }
}
