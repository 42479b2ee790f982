//! The guard as an image volume. The cluster must have been started with `IMAGE_VOLUMES=1`.

use starling::backends::Backend;
use starling::backends::conformance::{Ear, key, script};
use starling::core::BackendCommand;
use starling::model::Outcome;

use super::backend::{Desk, none_left};
use super::cluster;
use super::ground::{GUARD_IMAGE, Ground, NODES, SHELL_IMAGE, block_on};

const IMAGE: &str = "localhost/changing:1";

fn point_image_at(other: &str) {
    for n in 1..=NODES {
        cluster::control("ctr", &[&format!("node{n}"), "images", "tag", "--force", other, IMAGE]);
    }
}

pub fn pods_mount_their_guard_and_copy_it_where_that_fails() {
    point_image_at(GUARD_IMAGE);
    block_on(async {
        let ground = Ground::make().await;
        let desk = Desk::new(&ground, &ground.url, "volumes", |config| {
            (config.image, config.guard_image) = (Some("localhost/nonroot:1".into()), Some(IMAGE.into()));
        })
        .await;
        let ((mut ear, _), mut numbers) = (Ear::adopt(&*desk.backend).await, 1..30);
        // The job's exit code says how the binary came.
        let (copied, mounted) = (Outcome::Exited(10), Outcome::Exited(11));
        let mut run = async || {
            let key = key(numbers.next().expect("a pod gets the volume"));
            desk.go(
                key,
                script("/starling/starling --version || exit; [ -L /starling/starling ] && exit 11; exit 10"),
            )
            .await;
            let outcome = ear.ended(key).await;
            desk.backend.command(BackendCommand::Forget { key }).await;
            outcome
        };

        // Jobs do not wait for the trial.
        let mut outcome = run().await;
        while outcome == copied {
            outcome = run().await;
        }
        assert_eq!(outcome, mounted);

        point_image_at(SHELL_IMAGE);
        while outcome == mounted {
            outcome = run().await;
        }
        assert!(
            matches!(&outcome, Outcome::Refused(why) if why.contains("could not be mounted")),
            "{outcome:?}"
        );
        point_image_at(GUARD_IMAGE);
        assert_eq!(run().await, copied);
        none_left(&ground).await;
    });
}
