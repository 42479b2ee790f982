//! Stored datasets reach the nodes of a real Slurm through its shared folder, and through each node's own cache.

use std::fs;
use std::io::Read;

use super::ground::Ground;
use super::harness::{cli, submit, succeeded, until};
use super::peers::{Peer, slurm};

pub fn a_gang_reads_awaited_and_streamed_datasets(ground: &mut Ground) {
    let folder = ground.folder("datasets");
    let (shared, fast) = (folder.join("shared"), folder.join("fast"));
    let home = Peer::start(&folder, "loc", "[bandwidth]\ntotal = \"64KiB\"\n", None);
    let more = format!("shared = \"{}\"\n[node_cache]\npath = \"{}\"\n", shared.display(), fast.display());
    let gamma = Peer::start(&folder, "gamma", &slurm(&ground.a.conf(), &more), Some(&home));
    until("the cluster has reported", || {
        let cluster = home.cluster("gamma")?;
        cluster["gpus"]
            .as_object()
            .is_some_and(|gpus| !gpus.is_empty())
            .then_some(())
            .ok_or(cluster.to_string())
    });
    for name in ["awaited", "streamed"] {
        let source = folder.join(name);
        fs::create_dir_all(source.join("part")).expect("a folder");
        fs::write(source.join("part/text"), name).expect("written");
        cli(&home.state, &["data", "put", name, &source.display().to_string(), "--copies", "1"]).ok();
    }
    let spec = "nodes: 2\nplacement: {clusters: [gamma]}\ndata: [awaited, {uri: streamed, stage: stream}]\nrun: |\n  set -e\n  \
                for set in $STARLING_DATA; do $STARLING_BIN data wait $set/part/text; echo $(cat $set/part/text) $set; done\n";
    let id = submit(&home.state, spec);
    succeeded(&home.state, &id);
    let log = cli(&gamma.state, &["logs", &id]).ok().out;
    let count = |text: String| log.lines().filter(|line| line.contains(&text)).count();
    let streamed = shared.join("data/streamed");
    assert_eq!(
        [format!("awaited {}", fast.display()), format!("streamed {}", streamed.display())].map(count),
        [2, 2],
        "{log}"
    );
    assert_eq!(fs::read_dir(shared.join("data/awaited")).expect("the cluster's copy").count(), 1);

    // At the home's rate, this takes minutes.
    let (slow, mut noise) = (folder.join("slow"), vec![0; 16 << 20]);
    fs::File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut noise)).expect("read");
    fs::create_dir(&slow).and_then(|()| fs::write(slow.join("noise"), noise)).expect("written");
    cli(&home.state, &["data", "put", "slow", &slow.display().to_string(), "--copies", "1"]).ok();
    let at_gamma = |keys: &str| submit(&home.state, &format!("placement: {{clusters: [gamma]}}\n{keys}\n"));
    let writer = at_gamma("outputs: [a, b]\nrun: touch -d @77 a; touch -d @66 b");
    let script = "set -- $STARLING_DATA; cd $1; test $(stat -c %Y $(ls -tc | tail -1)) = 66";
    let reader = at_gamma(&format!("data: ['job:{writer}', {{uri: slow, stage: stream}}]\nrun: {script}"));
    let job = succeeded(&home.state, &reader);
    assert!(job["reason"].to_string().contains("before the stream of dataset slow did"), "{job:#}");
}
