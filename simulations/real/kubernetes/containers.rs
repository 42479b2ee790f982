//! The guard in jobs' images: it runs as the first process, as another user than the one that installed it, and in an
//! image that has no shell.

use starling::backends::Backend;
use starling::backends::conformance::{Ear, key, script, stop, wait_for_output};
use starling::base::Span;
use starling::core::BackendCommand;
use starling::core::api::StopReason;
use starling::model::Outcome;
use starling::model::spec::Run;

use super::backend::{Desk, none_left};
use super::ground::{GUARD_IMAGE, Ground, PYTHON_IMAGE, block_on};

/// It runs as user 1234, who is neither root nor the peer's user.
const NONROOT_IMAGE: &str = "localhost/nonroot:1";

/// An exit code and a notice come through, the output is followed, and an image with nothing in it but the job's program
/// will do.
pub fn a_guard_enters_any_image() {
    block_on(async {
        let ground = Ground::make().await;
        let desk =
            Desk::new(&ground, &ground.url, "containers", |c| c.image = Some(NONROOT_IMAGE.into())).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;

        desk.go(key(1), script("echo out of $STARLING_CLUSTER; echo err >&2; exit 7")).await;
        assert_eq!(ear.ended(key(1)).await, Outcome::Exited(7));
        wait_for_output(&*desk.backend, key(1), "out of here").await;
        wait_for_output(&*desk.backend, key(1), "err").await;

        // The notice is a signal to the program, not to its guard.
        let waits = "trap 'echo noticed; exit 0' TERM; echo begun; while :; do sleep 0.1; done";
        desk.go(key(2), script(waits)).await;
        ear.started(key(2)).await;
        wait_for_output(&*desk.backend, key(2), "begun").await;
        desk.backend.command(stop(key(2), Span::secs(20), StopReason::Cancel)).await;
        assert_eq!(ear.ended(key(2)).await, Outcome::Cancelled);
        wait_for_output(&*desk.backend, key(2), "begun").await;
        wait_for_output(&*desk.backend, key(2), "noticed").await;

        let mut bare = script("");
        bare.image = Some(GUARD_IMAGE.into());
        bare.run = Run::Argv(vec!["/usr/local/bin/starling".into(), "--version".into()]);
        desk.go(key(3), bare).await;
        assert_eq!(ear.ended(key(3)).await, Outcome::Exited(0));
        wait_for_output(&*desk.backend, key(3), "starling ").await;

        let mut python = script("python3 -c 'import json, random; print(json.dumps([6 * 7]))'");
        python.image = Some(PYTHON_IMAGE.into());
        desk.go(key(4), python).await;
        assert_eq!(ear.ended(key(4)).await, Outcome::Exited(0));
        wait_for_output(&*desk.backend, key(4), "[42]").await;

        for n in 1..=4 {
            desk.backend.command(BackendCommand::Forget { key: key(n) }).await;
        }
        none_left(&ground).await;
    });
}
