//! The login node is away for five minutes, with the default grace period and a default quota.

use std::fs;

use super::ground::Ground;
use super::harness::absence::{beats, extended, goes_on};
use super::harness::{cli, in_state, job, of_attempts, submit, succeeded};
use super::peers::Peer;
use super::queues::ForeignLoad;
use super::shared_site::SharedSite;

/// Counts seconds until the test lets it end.
const COUNT: &str =
    "for n in $(seq 900); do [ -e over ] && exit; echo $n >>$1.$SLURM_PROCID; sleep 1; done; exit 1";
const SCRIPT: &str = "#!/bin/sh\n#SBATCH --gres=gpu:1 --mem=100M\nsrun sh count.sh \"$1\"\n";

pub fn scripts_outlast_five_minutes_without_the_peer_as_under_sbatch(ground: &mut Ground) {
    let mut site = SharedSite::start(ground, "reboots", "", None);
    let _load = ForeignLoad::start(&site);
    let [other, _third] = ["other", "third"]
        .map(|name| Peer::start(&ground.folder("reboots-mesh"), name, "", Some(&site.peer)));
    fs::write(site.folder.join("count.sh"), COUNT).expect("written");
    fs::write(site.folder.join("job.sh"), SCRIPT).expect("written");
    cli(&site.peer.state, &["tenant", "set", "default", "--gpus", "5"]).ok();
    let gang = format!(
        "nodes: 2\nresources: {{gpus: 1, memory: 100M}}\nworkdir: {}\nrun: sh count.sh gang",
        site.folder.display()
    );
    let ours = [
        site.starling(&["-N2", "job.sh", "two"]),
        submit(&site.peer.state, &gang),
        site.starling(&["job.sh", "one"]),
    ];
    ours.iter().for_each(|id| drop(in_state(&other.state, id, &["running"])));
    let plain = [site.plain(&["-N2", "job.sh", "plain-two"]), site.plain(&["job.sh", "plain-one"])];
    let files = ["plain-one.0", "plain-two.1", "one.0", "two.1", "gang.0", "gang.1"]
        .map(|name| site.folder.join(name));
    files.iter().for_each(|file| goes_on(file, 1));
    extended(&site.peer.state, 2);

    site.peer.kill();
    goes_on(&files[0], 300);
    let meanwhile = job(&other.state, &ours[2]).expect("the job");
    assert!(meanwhile["reason"].to_string().contains("no other cluster could run it"), "{meanwhile:#}");
    site.peer.again();
    files.iter().for_each(|file| goes_on(file, 3));
    fs::write(site.folder.join("over"), "").expect("written");

    assert_eq!(plain.map(|number| site.plain_end(&number)), ["COMPLETED"; 2]);
    for id in ours {
        assert_eq!(of_attempts(&succeeded(&other.state, &id), "epoch"), [1]);
    }
    for file in files {
        assert!(beats(&file).iter().zip(1..).all(|(line, n)| line.parse() == Ok(n)), "{file:?} began again");
    }
}
