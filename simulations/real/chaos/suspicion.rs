//! Who is suspected, and who is not.

use std::time::Duration;

use axum::http::Method;
use rustix::process::Signal;
use starling::base::{Rng, Span};
use starling::surface::fleet::forwarder::{Impairment, impair};
use tokio::task::JoinSet;

use super::ground::*;

const TEN_MINUTES: Span = Span::secs(600);

/// Follows every peer's events about the others' liveness. A task ends when its peer suspects anybody, or stops.
async fn listen(ground: &Ground) -> JoinSet<String> {
    let mut alarms = JoinSet::new();
    for at in 0..PEERS {
        let client = ground.client(at);
        let opened = client.open(Method::GET, "/v1/events?kind=peer.", None, &[], Duration::from_secs(20));
        let mut events = opened.await.expect("a stream of events");
        alarms.spawn(async move {
            let mut text = String::new();
            while let Ok(Some(chunk)) = events.chunk().await {
                text.push_str(&String::from_utf8_lossy(&chunk));
                if text.contains("peer.suspect") || text.contains("peer.lost") {
                    return format!("peer {at} reports: {text}");
                }
            }
            format!("the events of peer {at} have ended")
        });
    }
    alarms
}

/// Nobody was suspected so far, and a real failure does raise an alarm.
async fn assert_no_alarm(ground: &mut Ground, mut alarms: JoinSet<String>) {
    if let Some(alarm) = alarms.try_join_next() {
        panic!("{}", alarm.expect("a listener"));
    }
    ground.fleet.peers[0].signal(Signal::STOP);
    let alarm = tokio::time::timeout(Duration::from_secs(60), alarms.join_next()).await;
    ground.fleet.peers[0].signal(Signal::CONT);
    let alarm = alarm.expect("a stopped peer is suspected").expect("listeners").expect("a listener");
    assert!(alarm.contains(&format!("{} is suspect", ground.name(0))), "{alarm}");
    ground.fleet.agree().await.expect("they agree");
}

pub async fn ten_minutes_of_stalls_make_no_suspect(ground: &mut Ground) {
    let alarms = listen(ground).await;
    let (mut rng, mut passed, mut stalls) = (Rng::new(1), Span::ZERO, 0);
    while passed < TEN_MINUTES {
        // Sometimes two at once, so that observers and witnesses stall along with the peer that they probe.
        let chosen: Vec<usize> = (0..=rng.below(2)).map(|_| rng.below(PEERS as u64) as usize).collect();
        let pause = Span::millis(500 + rng.below(4_000));
        for (signal, time) in [(Signal::STOP, Span::secs(1)), (Signal::CONT, pause)] {
            chosen.iter().for_each(|at| ground.fleet.peers[*at].signal(signal));
            lasts(time).await;
            passed += time;
        }
        stalls += 1;
    }
    println!("measured: {stalls} stalls of 1 s");
    assert_no_alarm(ground, alarms).await;
}

pub async fn ten_minutes_of_loss_make_no_suspect(ground: &mut Ground) {
    let alarms = listen(ground).await;
    let links = Impairment { loss_percent: 5, duplicate_percent: 0, delay: Span::millis(10), seed: 5 };
    let ((), packets) = impair(&ground.network, links, lasts(TEN_MINUTES)).await.expect("a forwarder");
    println!("measured: {} of {} packets were lost", packets.lost, packets.lost + packets.delayed);
    assert!(packets.lost > 500, "{packets:?}");
    assert_no_alarm(ground, alarms).await;
}
