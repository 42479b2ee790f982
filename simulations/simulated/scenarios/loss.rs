//! A cluster dies with jobs of many owners: each runs again within the bound, and none before its guard had stopped it.
//!
//! Chaos on the real binary found jobs that took two graces: their owners had not been the first to take the contact over.

use starling_base::Span;

use super::field::{Field, Timing, bound, job};
use super::{HOUR, gpus};

/// The defaults of a peer.
const USUAL: Timing = Timing { way: Span::millis(20), renew_every: Span::secs(5) };
const GRACES: [Span; 2] = [Span::secs(120), Span::secs(45)];

/// Jobs of both graces run at c0; c1 has room for them, and all others only hold records.
struct Doomed {
    field: Field,
    jobs: usize,
}

impl Doomed {
    fn new(peers: usize, jobs: usize, timing: Timing) -> Self {
        let mut clusters = vec![Vec::new(); peers];
        clusters[..2].fill(gpus(jobs.div_ceil(8) as u32, 8));
        let mut field = Field::timed(&clusters, 3, timing);
        field.drain(1, true);
        field.run_for(Span::secs(3));
        for n in 0..jobs {
            let mut spec = job(&format!("j{n}"), 1, 1, "");
            spec.on_lost_contact.grace = Some(GRACES[n % 2]);
            field.submit(n % peers, spec, HOUR);
        }
        field.run_until(Span::secs(30), |f| f.running().len() == jobs).expect("all run");
        assert!(field.running().values().all(|at| *at == 0));
        field.drain(1, false);
        field.run_for(Span::secs(10));
        let mut doomed = Self { field, jobs };
        doomed.next_renewal();
        doomed
    }

    fn next_renewal(&mut self) {
        let last = self.field.renewed(0);
        self.field.run_until(Span::secs(10), |f| f.renewed(0) > last).expect("it renews");
    }

    fn dies(mut self, how: &str) {
        let (lost, renewed) = (self.field.now, self.field.renewed(0));
        self.field.kill(0);
        self.field.run_for(bound(GRACES[0]));
        for n in 0..self.jobs {
            let (runs, grace) = (self.field.runs_of(&format!("j{n}")), GRACES[n % 2]);
            let again =
                runs.get(1).unwrap_or_else(|| panic!("{how}: j{n}, grace {grace}, still stands")).from;
            assert!(again.since(lost) <= bound(grace), "{how}: j{n}, grace {grace}: {}", again.since(lost));
            assert!(again > renewed + grace, "{how}: j{n} began again while its guard let it run");
        }
    }
}

/// Just after a renewal gossip has not carried it yet; just before the next one, it has.
#[test]
fn at_any_moment_between_two_renewals() {
    for ms in [0, 30, 400, 1_000, 2_500, 4_000, 4_900] {
        let mut doomed = Doomed::new(7, 16, USUAL);
        doomed.field.run_for(Span::millis(ms));
        doomed.dies(&format!("{ms} ms after a renewal"));
    }
}

/// No read shows such a renewal as chosen, and a takeover may yet come upon it.
#[test]
fn with_a_renewal_that_reached_one_home() {
    for nth in 0..3 {
        let mut doomed = Doomed::new(7, 16, USUAL);
        let home = doomed.field.contact_homes(0)[nth];
        doomed.field.run_for(USUAL.renew_every - Span::millis(200));
        doomed.field.reach_only(0, Some(home));
        doomed.field.run_for(Span::millis(300));
        doomed.dies(&format!("only c{home} has the last renewal"));
    }
}

/// Its owners have read the contact for that silence already, and gossip never carries the renewal after it.
#[test]
fn just_after_it_came_back_from_a_silence() {
    let mut doomed = Doomed::new(7, 16, USUAL);
    doomed.field.reach_only(0, Some(0));
    doomed.field.run_for(Span::secs(24));
    doomed.field.reach_only(0, None);
    doomed.next_renewal();
    doomed.dies("back for one renewal");
}

/// All their takeovers are due in the same moment, at one register.
#[test]
fn with_sixty_owners_far_apart() {
    let mut doomed = Doomed::new(60, 240, Timing { way: Span::millis(80), ..USUAL });
    doomed.field.run_for(Span::secs(2));
    doomed.dies("sixty owners");
}

/// One takeover serves them all: one each would stand in line for a round trip each.
#[test]
fn with_a_hundred_jobs_of_each_owner() {
    let mut doomed = Doomed::new(4, 400, Timing { way: Span::millis(80), ..USUAL });
    doomed.field.run_for(Span::secs(2));
    doomed.dies("a hundred jobs each");
}
