//! Moves datasets between two peers, and the same files with rsync over ssh, and compares what they cost.
//!
//! The first peer registers a folder in place, and the second prefetches it over TLS on loopback. CPU time is
//! user plus system time of both peers and of the commands, and includes hashing the folder. Starling syncs the
//! files before it answers and rsync does not. What rsync spends on an empty folder is subtracted from its time.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::fs;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use axum::http::Method;
use common::fleet::{Fleet, folder};
use common::{Args, Sample, bar, cores, load, print, table};
use receiver::{Receiver, Tool, cpu, file_path, peak_megabytes, run, source, verdict};
use serde_json::{Value, json};
use starling_harness::bench::{self as common, receiver};
use starling_harness::starling_exe;

const HELP: &str = "transfer: CPU time, bytes and memory of moving a dataset between two peers
Needs rsync, ssh, ssh-keygen and /usr/sbin/sshd (as root, also the folder /run/sshd).
  --megabytes 1000         size of the file for the CPU time and the insertion
  --large-megabytes 20000  size of the dataset for memory; it needs twice that on disk (0: leave out)
  --files 999999           files of 100 bytes for memory; the second version adds one (0: leave out)
  --rounds 3               of the CPU measurement; the median is shown
  --encrypt                the peers have a key file
  --json                   one JSON document";

const CPU_RATIO_MAX: f64 = 0.75;
const INSERTION_SHARE_MAX: f64 = 0.01;
const MEMORY_MEGABYTES_MAX: f64 = 300.0;

fn main() -> ExitCode {
    let flags = ["--megabytes", "--large-megabytes", "--files", "--rounds", "--encrypt", "--json"];
    common::run(Duration::from_secs(7_200), bench(Args::read(HELP, &flags)))
}

/// Two new peers, of which the first may register one folder.
struct Pair {
    fleet: Fleet,
    processes: Vec<u32>,
    _key: tempfile::TempDir,
}

impl Pair {
    async fn start(source: &Path, encrypt: bool) -> anyhow::Result<Self> {
        let key = folder()?;
        let mut config = format!("[data]\ncache_bytes = \"1TiB\"\nin_place_roots = [{source:?}]\n");
        if encrypt {
            fs::write(key.path().join("key"), "a key that protects nothing but a benchmark")?;
            config += &format!("key_file = {:?}\n", key.path().join("key"));
        }
        let fleet = Fleet::start(2, &config).await?;
        let processes = fleet.peers.iter().filter_map(|peer| peer.process_id()).collect();
        Ok(Self { fleet, processes, _key: key })
    }

    /// Makes the folder the next version, brings it to the second peer, and returns the content that travelled.
    async fn transfer(&self, source: &Path) -> anyhow::Result<u64> {
        let (before, source) = (self.fetched_bytes().await?, source.display().to_string());
        let (from, to) = (&self.fleet.peers[0], &self.fleet.peers[1]);
        for args in [&["put", "bench", &source, "--in-place"][..], &["prefetch", "bench", &to.name]] {
            let mut command = Command::new(starling_exe());
            command.arg("data").args(args).arg("--peer").arg(&from.socket);
            run(command).await?;
        }
        Ok(self.fetched_bytes().await? - before)
    }

    async fn fetched_bytes(&self) -> anyhow::Result<u64> {
        let (client, mut text) = (&self.fleet.peers[1].client, String::new());
        let mut answer = client.open(Method::GET, "/metrics", None, &[], Duration::from_secs(30)).await?;
        while let Some(chunk) = answer.chunk().await? {
            text.push_str(&String::from_utf8_lossy(&chunk));
        }
        let line = text.lines().find(|line| line.starts_with("starling_data_fetched_bytes_total"));
        Ok(line.and_then(|line| line.rsplit(' ').next()).context("the peer has no such metric")?.parse()?)
    }

    /// Of the sender and of the receiver.
    fn peaks(&self) -> anyhow::Result<[f64; 2]> {
        Ok([peak_megabytes(self.processes[0])?, peak_megabytes(self.processes[1])?])
    }
}

/// The CPU seconds and wall seconds of a first copy to a new peer.
async fn starling_copy(source: &Path, bytes: u64, encrypt: bool) -> anyhow::Result<(f64, f64)> {
    let pair = Pair::start(source, encrypt).await?;
    // Otherwise Starling's sync would also write what an earlier step left.
    rustix::fs::syncfs(fs::File::open(source)?)?;
    let (before, begun) = (cpu(&pair.processes).await?, Instant::now());
    let moved = pair.transfer(source).await?;
    let wall = begun.elapsed().as_secs_f64();
    ensure!(moved == bytes, "{moved} of {bytes} bytes travelled");
    Ok((cpu(&pair.processes).await? - before, wall))
}

async fn rsync_copy(source: &Path) -> anyhow::Result<(f64, f64)> {
    let (receiver, empty) = (Receiver::start(Tool::Rsync).await?, folder()?);
    rustix::fs::syncfs(fs::File::open(source)?)?;
    let idle = receiver.cpu().await?;
    run(receiver.sender(empty.path(), &receiver.address)?).await?;
    let (before, begun) = (receiver.cpu().await?, Instant::now());
    run(receiver.sender(source, &receiver.address)?).await?;
    let wall = begun.elapsed().as_secs_f64();
    receiver.check(source)?;
    Ok((receiver.cpu().await? - before - (before - idle), wall))
}

/// The bytes that Starling and rsync move after 1 kB is inserted in the middle of the folder's one file.
async fn after_insertion(source: &Path, bytes: u64, encrypt: bool) -> anyhow::Result<(u64, u64)> {
    let (pair, rsync) = (Pair::start(source, encrypt).await?, Receiver::start(Tool::Rsync).await?);
    pair.transfer(source).await?;
    run(rsync.sender(source, &rsync.address)?).await?;
    let path = file_path(source, 0);
    let (mut old, mut new) = (fs::File::open(&path)?, fs::File::create(path.with_extension("new"))?);
    std::io::copy(&mut (&mut old).take(bytes / 2), &mut new)?;
    new.write_all(&[7; 1000])?;
    std::io::copy(&mut old, &mut new)?;
    fs::rename(path.with_extension("new"), &path)?;
    Ok((pair.transfer(source).await?, rsync.counted_upload(source).await?))
}

/// The peers' peak memory after a first copy and after a second version with one more file, and the seconds of the first.
async fn memory(files: u64, bytes: u64, encrypt: bool) -> anyhow::Result<([[f64; 2]; 2], f64)> {
    let source = source(files, bytes)?;
    let (pair, begun) = (Pair::start(source.path(), encrypt).await?, Instant::now());
    let moved = pair.transfer(source.path()).await?;
    let wall = begun.elapsed().as_secs_f64();
    ensure!(moved == files * bytes, "{moved} of {} bytes travelled", files * bytes);
    let first = pair.peaks()?;
    fs::write(source.path().join("more"), "more")?;
    let moved = pair.transfer(source.path()).await?;
    ensure!(moved == 4, "{moved} bytes travelled for a new file of 4");
    Ok(([first, pair.peaks()?], wall))
}

async fn bench(args: Args) -> anyhow::Result<()> {
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let (megabytes, rounds) = (args.number("--megabytes", 1_000), args.number("--rounds", 3));
    let (large, files) = (args.number("--large-megabytes", 20_000), args.number("--files", 999_999));
    ensure!(megabytes > 0 && rounds > 0, "--megabytes and --rounds must be at least 1");
    let (bytes, encrypt, progress) =
        (megabytes * 1_000_000, args.has("--encrypt"), bar(rounds + 3, "transfers"));
    let (file, mut rows, mut cases) = (source(1, bytes)?, Vec::new(), Vec::<Value>::new());

    let mut samples: [Sample; 4] = Default::default();
    for _ in 0..rounds {
        let (ours, theirs) =
            (starling_copy(file.path(), bytes, encrypt).await?, rsync_copy(file.path()).await?);
        for (sample, seconds) in samples.iter_mut().zip([ours.0, ours.1, theirs.0, theirs.1]) {
            sample.add(seconds * 1e9 / bytes as f64);
        }
        progress.inc(1);
    }
    let [our_cpu, our_wall, their_cpu, their_wall] = samples.map(|sample| sample.median());
    let (name, ratio) = (format!("per GB, of a file of {megabytes} MB"), our_cpu / their_cpu);
    let figures = |cpu: f64, wall: f64| json!({ "cpu_s_per_gb": cpu, "wall_s_per_gb": wall });
    cases.push(json!({ "case": name, "starling": figures(our_cpu, our_wall), "rsync": figures(their_cpu, their_wall), "cpu_ratio": ratio, "target": CPU_RATIO_MAX }));
    let cell = |cpu: f64, wall: f64| format!("{cpu:.2} CPU s, {wall:.2} s");
    let judged =
        [format!("{ratio:.2} of the CPU"), CPU_RATIO_MAX.to_string(), verdict(ratio <= CPU_RATIO_MAX)];
    rows.push([[name, cell(our_cpu, our_wall), cell(their_cpu, their_wall)], judged].concat());

    let (ours, theirs) = after_insertion(file.path(), bytes, encrypt).await?;
    drop(file);
    progress.inc(1);
    let (name, share) = (format!("1 kB inserted in {megabytes} MB"), ours as f64 / bytes as f64);
    cases.push(json!({ "case": name, "starling": { "content_bytes": ours }, "rsync": { "bytes": theirs }, "share": share, "target": INSERTION_SHARE_MAX }));
    let judged = [format!("{:.3} %", 100.0 * share), "1 %".into(), verdict(share <= INSERTION_SHARE_MAX)];
    rows.push([[name, format!("{ours} bytes of content"), format!("{theirs} bytes")], judged].concat());

    for (name, files, bytes) in
        [(format!("{large} MB"), 1, large * 1_000_000), (format!("{files} files"), files, 100)]
    {
        if files * bytes > 0 {
            let (peaks, wall) = memory(files, bytes, encrypt).await?;
            let names = [format!("memory for {name}"), "and for a second version".to_owned()];
            for ((name, wall), [sender, receiver]) in names.into_iter().zip([Some(wall), None]).zip(peaks) {
                let (peak, took) = (sender.max(receiver), wall.map(|wall| format!(", {wall:.0} s")));
                cases.push(json!({ "case": name, "files": files, "sender_peak_mb": sender, "receiver_peak_mb": receiver, "wall_s": wall, "target": MEMORY_MEGABYTES_MAX }));
                let ours =
                    format!("sender {sender:.0} MB, receiver {receiver:.0} MB{}", took.unwrap_or_default());
                let judged = [format!("{peak:.0} MB"), "300 MB".into(), verdict(peak < MEMORY_MEGABYTES_MAX)];
                rows.push([[name, ours, String::new()], judged].concat());
            }
        }
        progress.inc(1);
    }
    progress.finish_and_clear();
    let head = ["transfer", "Starling", "rsync over ssh", "result", "target", ""];
    let text = format!("{}\nload average {} on {} cores", table(&head, &rows), load(), cores());
    let document = json!({ "bench": "transfer", "encrypted": encrypt, "cases": cases, "load": load(), "cores": cores() });
    print(&args, &document, &text);
    Ok(())
}
