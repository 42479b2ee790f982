//! A peer does not outlive an essential task. This is a program of its own, because a death ends every peer in a process.

use std::time::Duration;

use starling::app::{Settings, UpError, Wish, up};
use starling::base::PeerName;
use starling_os::supervisor::essential;
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_task_ends_the_peer_and_closes_its_api() {
    let folder = tempfile::tempdir().unwrap();
    let mut settings = Settings::new(folder.path().join("a"));
    settings.wish = Wish { name: Some(PeerName::new("a").unwrap()), join: None };
    (settings.witness, settings.cgroups, settings.disk_reserve) = (true, false, Default::default());
    settings.isolation.mode = starling::model::config::IsolationMode::Off;
    settings.api = Some(([127, 0, 0, 1], 0).into());
    let running = up(settings).await.unwrap();
    let api = running.api.unwrap();
    TcpStream::connect(api).await.unwrap();

    tokio::spawn(essential("planted", async { panic!("a bug") }));
    let ended = running.run(tokio::time::sleep(Duration::from_secs(120))).await;
    assert!(matches!(ended, Err(UpError::Core)), "{ended:?}");
    assert!(TcpStream::connect(api).await.is_err());
}
