//! Checks that files can travel to each member over TCP, and names the ports that would help.

use std::time::Duration;

use futures::StreamExt;
use starling_base::PeerName;
use starling_client::documents::{Finding, Weight};
use starling_model::report::Liveness;

use super::{Api, finding, ok};

const ABOUT: &str = "transfers";
const CHECKS_AT_ONCE: usize = 64;
const NAMED_MAX: usize = 8;
/// Bounds the whole check in a large mesh. It is longer than one connection may take.
const CHECK_TIME: Duration = Duration::from_secs(6);

pub(super) async fn check(api: &Api, me: &PeerName) -> Vec<Finding> {
    let Some(data) = api.handle.data() else { return Vec::new() };
    if !data.uses_tcp() {
        let todo =
            "for faster transfers, set `[data] tcp = true` and allow TCP on the port number of `listen`";
        return vec![finding(Weight::Note, ABOUT, "files travel over UDP only, as configured", todo)];
    }
    let view = api.handle.view();
    let alive = view.members.values().filter(|m| m.liveness == Liveness::Alive && m.peer != *me);
    let others: Vec<PeerName> = alive.map(|m| m.peer.clone()).filter(|peer| data.serves(peer)).collect();
    let checks = futures::stream::iter(others).map(|peer| {
        let data = data.clone();
        async move { (data.check_tcp(&peer).await, peer) }
    });
    let results = checks.buffer_unordered(CHECKS_AT_ONCE).take_until(tokio::time::sleep(CHECK_TIME));
    findings(data.listen_failure(), results.collect().await)
}

fn findings(listen_failure: Option<String>, results: Vec<(Result<(), String>, PeerName)>) -> Vec<Finding> {
    let todo =
        "free that TCP port, or change `listen`; until then others fetch files over UDP, which is slower";
    let mut found: Vec<Finding> =
        listen_failure.map(|why| finding(Weight::Warn, ABOUT, why, todo)).into_iter().collect();
    let failed =
        results.iter().filter_map(|(result, peer)| Some(format!("{peer}, {}", result.as_ref().err()?)));
    let mut failed: Vec<String> = failed.collect();
    failed.sort();
    if failed.len() > NAMED_MAX {
        let more = failed.split_off(NAMED_MAX).len();
        failed.push(format!("and {more} more"));
    }
    if !failed.is_empty() {
        let text = format!(
            "files travel over UDP, which is slower, because TCP does not reach {}",
            failed.join("; ")
        );
        found.push(finding(
            Weight::Warn,
            ABOUT,
            text,
            "allow these TCP ports in the firewalls between the peers",
        ));
    }
    if found.is_empty() {
        found.push(ok(
            ABOUT,
            format!("this peer listens on TCP, and reaches {} others that way", results.len()),
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_port_is_named() {
        let name = |text| PeerName::new(text).expect("is a name");
        let open = (Ok(()), name("oslo"));
        assert_eq!(findings(None, vec![open.clone()])[0].weight, Weight::Ok);
        let closed = (Err("port 7420 of 192.0.2.1 (no answer)".into()), name("lima"));
        let found = findings(Some("cannot listen".into()), vec![open, closed]);
        assert_eq!(found.iter().map(|f| f.weight).collect::<Vec<_>>(), [Weight::Warn; 2]);
        assert!(found[1].text.ends_with("TCP does not reach lima, port 7420 of 192.0.2.1 (no answer)"));
    }
}
