//! Real kubelets pull an image ahead of its jobs, through a real pull-through registry.

use std::fs;

use starling::backends::Backend;

use super::backend::{Desk, none_left};
use super::cluster;
use super::ground::{GATEWAY, Ground, NODES, block_on};
use super::registry::Registry;

pub fn nodes_pull_ahead_of_jobs_and_the_origin_is_not_asked_again() {
    Registry::check().expect("deploy/test installs them");
    let origin = Registry::start(GATEWAY, None);
    let mirror = Registry::start(GATEWAY, Some(&origin));
    let hosts = cluster::folder().join("state/registries").join(&mirror.address);
    fs::create_dir_all(&hosts).expect("a folder");
    fs::write(
        hosts.join("hosts.toml"),
        format!("server = \"http://{0}\"\n[host.\"http://{0}\"]\n", mirror.address),
    )
    .expect("written");
    let (digest, layer) = origin.push("team/train:1", "one");
    let image = format!("{}/team/train@{digest}", mirror.address);
    block_on(async {
        let ground = Ground::make().await;
        let desk = Desk::new(&ground, &ground.url, "pull", |_| {}).await;
        desk.backend.prefetch_image(&image, false, &|_| {}).await.expect("one node pulls");
        let from_origin = origin.downloads(&layer);
        assert!(from_origin > 0 && mirror.downloads(&layer) == 1);
        desk.backend.prefetch_image(&image, true, &|_| {}).await.expect("all nodes pull");
        assert_eq!((origin.downloads(&layer), mirror.downloads(&layer)), (from_origin, NODES as usize));
        let absent = format!("{}/team/absent:1", mirror.address);
        let why = desk.backend.prefetch_image(&absent, true, &|_| {}).await.expect_err("there is none");
        assert!(why.contains("team/absent"), "{why}");
        none_left(&ground).await;
    });
}
