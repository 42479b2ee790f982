//! Uploads a folder with `starling run --workdir` and with rsync over ssh, and compares what they cost.
//!
//! Both go over loopback with AES-GCM to one receiver. CPU time is user plus system time of the sender
//! and the receiver. Starling syncs the files before it answers and rsync does not, so the kernel's
//! later writeback is charged to neither. The CPU time of uploading an empty folder is shown too: for
//! rsync it includes the login shell's start-up files, which differ from machine to machine.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::ensure;
use common::fleet::folder;
use common::{Args, Sample, bar, cores, load, print, table};
use receiver::{Receiver, Tool, file_path, run, source, verdict};
use serde_json::{Value, json};
use starling_harness::bench::{self as common, receiver};

const HELP: &str = "upload: CPU time and bytes of an upload, against rsync over ssh
Needs rsync, ssh, ssh-keygen and /usr/sbin/sshd (as root, also the folder /run/sshd).
  --megabytes 500    size of the large file
  --files 20000      number of small files, of 5 kB each
  --edit-files 5000  number of small files among which one is edited
  --rounds 3         of each CPU measurement; the median is shown
  --json             one JSON document";

const SMALL_BYTES: u64 = 5_000;

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--megabytes", "--files", "--edit-files", "--rounds", "--json"]);
    common::run(Duration::from_secs(1_800), bench(args))
}

#[derive(Default)]
struct Cost {
    cpu_s: Sample,
    /// Of an empty folder.
    fixed_cpu_s: Sample,
    wall_s: Sample,
    peak_mb: Sample,
}

/// Uploads a folder to a new receiver.
async fn first_upload(tool: Tool, source: &Path, cost: &mut Cost) -> anyhow::Result<()> {
    let receiver = Receiver::start(tool).await?;
    // Otherwise Starling's sync would also write what an earlier step left.
    rustix::fs::syncfs(fs::File::open(source)?)?;
    let (empty, idle) = (folder()?, receiver.cpu().await?);
    run(receiver.sender(empty.path(), &receiver.address)?).await?;
    let (before, begun) = (receiver.cpu().await?, Instant::now());
    cost.fixed_cpu_s.add(before - idle);
    run(receiver.sender(source, &receiver.address)?).await?;
    cost.wall_s.add(begun.elapsed().as_secs_f64());
    cost.cpu_s.add(receiver.cpu().await? - before);
    cost.peak_mb.add(receiver.peak_megabytes()?);
    receiver.check(source)
}

/// The bytes on the connection, both ways and with the handshake, of an upload after a one-line edit.
async fn upload_after_edit(tool: Tool, files: u64) -> anyhow::Result<u64> {
    let (source, receiver) = (source(files, SMALL_BYTES)?, Receiver::start(tool).await?);
    run(receiver.sender(source.path(), &receiver.address)?).await?;
    let edited = fs::OpenOptions::new().append(true).open(file_path(source.path(), files / 2));
    edited?.write_all(b"print('one more line')\n")?;
    receiver.counted_upload(source.path()).await
}

async fn bench(args: Args) -> anyhow::Result<()> {
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let (megabytes, files) = (args.number("--megabytes", 500), args.number("--files", 20_000));
    let (edit_files, rounds) = (args.number("--edit-files", 5_000), args.number("--rounds", 3));
    ensure!(![megabytes, files, edit_files, rounds].contains(&0), "every number must be at least 1");
    let progress = bar(2 * rounds + 2, "uploads");
    let (mut rows, mut cases, mut peaks) = (Vec::new(), Vec::<Value>::new(), Vec::new());
    for (name, count, bytes, target) in [
        (format!("one file of {megabytes} MB"), 1, megabytes * 1_000_000, 0.75),
        (format!("{files} files of 5 kB"), files, SMALL_BYTES, 1.0),
    ] {
        let (source, mut ours, mut theirs) = (source(count, bytes)?, Cost::default(), Cost::default());
        for _ in 0..rounds {
            first_upload(Tool::Starling, source.path(), &mut ours).await?;
            first_upload(Tool::Rsync, source.path(), &mut theirs).await?;
            progress.inc(1);
        }
        let ratio = ours.cpu_s.median() / theirs.cpu_s.median();
        let cell = |cost: &Cost| {
            let (cpu, fixed, wall) = (cost.cpu_s.median(), cost.fixed_cpu_s.median(), cost.wall_s.median());
            format!("{cpu:.2} CPU s ({fixed:.2} if empty), {wall:.2} s")
        };
        let figures = |cost: &Cost| json!({ "cpu_s": cost.cpu_s.median(), "empty_cpu_s": cost.fixed_cpu_s.median(), "wall_s": cost.wall_s.median() });
        cases.push(json!({ "case": name, "starling": figures(&ours), "rsync": figures(&theirs), "cpu_ratio": ratio, "target": target }));
        let judged = [format!("{ratio:.2} of the CPU"), format!("{target:.2}"), verdict(ratio <= target)];
        rows.push([[name, cell(&ours), cell(&theirs)], judged].concat());
        peaks.push(ours.peak_mb.max());
    }

    let mut tenth = Cost::default();
    first_upload(Tool::Starling, source(1, megabytes * 100_000)?.path(), &mut tenth).await?;
    progress.inc(1);
    let ours = upload_after_edit(Tool::Starling, edit_files).await?;
    let theirs = upload_after_edit(Tool::Rsync, edit_files).await?;
    progress.finish_and_clear();
    let (name, share) =
        (format!("one line in {edit_files} files"), ours as f64 / (edit_files * SMALL_BYTES) as f64);
    cases.push(json!({ "case": name, "starling": { "bytes": ours }, "rsync": { "bytes": theirs }, "share": share, "target": 0.001 }));
    let judged = [format!("{:.3} % of the folder", 100.0 * share), "0.1 %".into(), verdict(share < 0.001)];
    rows.push([[name, format!("{ours} bytes"), format!("{theirs} bytes")], judged].concat());

    let (large, small, tenth) = (peaks[0], peaks[1], tenth.peak_mb.max());
    let text = format!(
        "{}\nthe peer's peak memory: {large:.0} MB with the large file, {tenth:.0} MB with a tenth of it, \
         {small:.0} MB with the small files\nload average {} on {} cores",
        table(&["upload", "Starling", "rsync over ssh", "result", "target", ""], &rows),
        load(),
        cores()
    );
    let memory = json!({ "large_file": large, "tenth_of_it": tenth, "small_files": small });
    let document = json!({ "bench": "upload", "cases": cases, "peer_peak_mb": memory, "load": load(), "cores": cores() });
    print(&args, &document, &text);
    Ok(())
}
