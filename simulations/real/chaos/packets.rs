//! Links that lose, delay, double and reorder.

use std::time::Instant;

use starling::base::Span;
use starling::model::JobState;
use starling::surface::fleet::forwarder::{Impairment, impair};

use super::ground::*;

const LINKS: Impairment =
    Impairment { loss_percent: 10, duplicate_percent: 10, delay: Span::millis(40), seed: 3 };

pub async fn jobs_run_once_over_links_that_lose_and_reorder(ground: &mut Ground) {
    let specs: Vec<_> = (0..PEERS).map(|_| ground.patient(20, &[])).collect();
    let ground = &*ground;
    let work = async {
        let mut ids = Vec::new();
        for (at, spec) in specs.iter().enumerate() {
            let begun = Instant::now();
            ids.push(ground.submit(at, spec).await);
            // No machine makes it faster: a majority is a round trip away, and there is no way around the forwarder.
            assert!(Span::from(begun.elapsed()) >= LINKS.delay.scale(2, 1), "{:?}", begun.elapsed());
        }
        for id in &ids {
            ground.in_state(0, id, JobState::Succeeded).await;
        }
        ids
    };
    let (ids, packets) = impair(&ground.network, LINKS, work).await.expect("a forwarder");
    assert!(packets.delayed > 200 && packets.lost > 10 && packets.doubled > 10, "{packets:?}");
    assert_eq!(ground.judge(&ids.iter().map(String::as_str).collect::<Vec<_>>()).moved, 0);
    ground.fleet.agree().await.expect("they agree");
}
