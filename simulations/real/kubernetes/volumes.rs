//! Pods get the folders of their nodes that `[volumes]` offers.

use serde_json::json;
use starling_harness::volumes::Folders;

use super::files::kube_peer;
use super::ground::Ground;
use super::harness::succeeded;

pub fn pods_get_the_nodes_folders_and_none_starts_without_them() {
    let (_runtime, ground) = Ground::with_runtime();
    let folders = Folders::create(ground.folder("site"));
    let own = format!("[kubernetes.volumes.all]\nhost_path = '{}'\npath = '/all'\n", folders.0.display());
    let kube = kube_peer(&ground, ground.peer_settings() + &own + &folders.settings());
    let (state, plain) = (&kube.state, json!({}));
    folders.tour(state, &json!({ "nodes": 2 }), "sets at /site-volumes/sets read keep");
    let both = "cat /all/control $STARLING_VOLUME_ALL/control /site-team/rank-0";
    succeeded(state, &folders.submit(state, both, &["all", "our-team", "empty"], &plain));
    folders.refuses(state, "gone", &plain, "gone is not a directory");
    folders.refuses(state, "bucket", &plain, ".mounted is not a file");
}
