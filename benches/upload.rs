//! Uploads a folder with `starling run --workdir` and with rsync over ssh, and compares what they cost.
//!
//! Both go over loopback with AES-GCM to one receiver. CPU time is user plus system time of the sender
//! and the receiver. Starling syncs the files before it answers and rsync does not, so the kernel's
//! later writeback is charged to neither. The CPU time of uploading an empty folder is shown too: for
//! rsync it includes the login shell's start-up files, which differ from machine to machine.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

mod common;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use common::fleet::{BUILT, Proc, folder};
use common::{Args, Sample, bar, cores, fixed_port, load, print, table};
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

const HELP: &str = "upload: CPU time and bytes of an upload, against rsync over ssh
Needs rsync, ssh, ssh-keygen and /usr/sbin/sshd (as root, also the folder /run/sshd).
  --megabytes 500    size of the large file
  --files 20000      number of small files, of 5 kB each
  --edit-files 5000  number of small files among which one is edited
  --rounds 3         of each CPU measurement; the median is shown
  --json             one JSON document";

const SMALL_BYTES: u64 = 5_000;
const UP_WITHIN: Duration = Duration::from_secs(60);
/// Lets the receiver's processes end, so that their CPU time is counted.
const SETTLE: Duration = Duration::from_millis(300);

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--megabytes", "--files", "--edit-files", "--rounds", "--json"]);
    common::run(Duration::from_secs(1_800), bench(args))
}

#[derive(Clone, Copy)]
enum Tool {
    Starling,
    Rsync,
}

/// A peer or an sshd with an empty disk.
struct Receiver {
    tool: Tool,
    address: String,
    process: Proc,
    // After the process, which writes into it.
    dir: tempfile::TempDir,
}

impl Receiver {
    async fn start(tool: Tool) -> anyhow::Result<Self> {
        let (dir, address) = (folder()?, fixed_port()?);
        let at = |name: &str| dir.path().join(name).display().to_string();
        let command = match tool {
            Tool::Starling => {
                // The API uses TLS on every address but loopback, and this spelling of loopback counts as another.
                let api = address.replace("127.0.0.1", "[::ffff:127.0.0.1]");
                let data = "upload_bytes = \"1TiB\"\nupload_files = 1000000";
                fs::write(
                    at("config"),
                    format!("name = \"bench\"\n[api]\nlisten = \"{api}\"\n[data]\n{data}\n"),
                )?;
                let mut up = Command::new(BUILT);
                up.args([
                    "up",
                    "--config",
                    &at("config"),
                    "--state",
                    &at("state"),
                    "--listen",
                    "127.0.0.1:0",
                ]);
                up
            }
            Tool::Rsync => {
                for key in ["host", "id"] {
                    let mut keygen = Command::new("ssh-keygen");
                    keygen.args(["-q", "-t", "ed25519", "-N", "", "-f", &at(key)]);
                    run(keygen).await?;
                }
                fs::write(at("known"), format!("bench {}", fs::read_to_string(at("host.pub"))?))?;
                let mut sshd = Command::new("/usr/sbin/sshd");
                sshd.args([
                    "-D",
                    "-e",
                    "-f",
                    "/dev/null",
                    "-h",
                    &at("host"),
                    "-oStrictModes=no",
                    "-oPidFile=none",
                ]);
                sshd.args(["-oAuthenticationMethods=publickey", &format!("-oListenAddress={address}")]);
                sshd.arg(format!("-oAuthorizedKeysFile={}", at("id.pub")));
                sshd
            }
        };
        let log = dir.path().join("log");
        let mut receiver = Self { tool, address, process: Proc::start(command, &log)?, dir };
        // It is ready when it takes an empty folder.
        let (empty, begun) = (folder()?, Instant::now());
        while let Err(error) = async { run(receiver.sender(empty.path(), &receiver.address)?).await }.await {
            let waiting = begun.elapsed() < UP_WITHIN && !receiver.process.ended();
            ensure!(waiting, "the receiver is not ready: {error:#}\n{}", fs::read_to_string(&log)?);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(receiver)
    }

    /// The command that uploads `source` by way of `address`.
    fn sender(&self, source: &Path, address: &str) -> anyhow::Result<Command> {
        let at = |name: &str| self.dir.path().join(name).display().to_string();
        Ok(match self.tool {
            Tool::Starling => {
                let mut run = Command::new(BUILT);
                run.env("STARLING_TOKEN", fs::read_to_string(at("state/api.token"))?.trim());
                run.args([
                    "run",
                    "--peer",
                    &format!("https://{address}"),
                    "--ca",
                    &at("state/identity/ca.pem"),
                ]);
                // A held job does not start, so no checkout is measured.
                run.args(["--hold", "--workdir"]).arg(source).args(["--", "true"]);
                run
            }
            Tool::Rsync => {
                let (host, port) = address.split_once(':').context("an address has a port")?;
                let ssh = format!(
                    "ssh -F none -p {port} -i '{}' -c aes128-gcm@openssh.com -oBatchMode=yes \
                     -oIdentityAgent=none -oHostKeyAlias=bench '-oUserKnownHostsFile={}'",
                    at("id"),
                    at("known")
                );
                let mut rsync = Command::new("rsync");
                rsync.args(["-a", "-e", &ssh]).arg(source.join("")).arg(format!("{host}:{}", at("copy")));
                rsync
            }
        })
    }

    /// CPU seconds so far of the receiver and of every process that this one has waited for.
    async fn cpu(&self) -> anyhow::Result<f64> {
        tokio::time::sleep(SETTLE).await;
        // Some versions of sshd leave a session's processes to the subreaper, which is this process.
        while let Ok(Some(_)) = rustix::process::wait(rustix::process::WaitOptions::NOHANG) {}
        let ticks = |process: &str, skip: usize, count: usize| -> anyhow::Result<u64> {
            let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
            let fields = stat.rsplit_once(") ").context("a stat line has a name")?.1.split(' ');
            fields.skip(skip).take(count).map(|field| Ok(field.parse::<u64>()?)).sum()
        };
        // After the name, fields 11 to 14 are utime, stime, cutime and cstime.
        let sum = ticks(&self.process.id().to_string(), 11, 4)? + ticks("self", 13, 2)?;
        Ok(sum as f64 / rustix::param::clock_ticks_per_second() as f64)
    }

    fn peak_megabytes(&self) -> anyhow::Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id()))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
        Ok(peak.trim_end_matches("kB").trim().parse::<f64>()? * 1024.0 / 1e6)
    }

    /// Fails unless the receiver's disk has as many bytes as the source, so that nothing skipped looks fast.
    fn check(&self, source: &Path) -> anyhow::Result<()> {
        let copy = if matches!(self.tool, Tool::Rsync) { "copy" } else { "state/trees/complete" };
        let (sent, stored) = (bytes_in(source)?, bytes_in(&self.dir.path().join(copy))?);
        ensure!(stored >= sent, "only {stored} of {sent} bytes arrived");
        Ok(())
    }
}

async fn run(command: Command) -> anyhow::Result<()> {
    let program = command.get_program().to_owned();
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot run {program:?}"))?;
    ensure!(output.status.success(), "{program:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn bytes_in(path: &Path) -> anyhow::Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.len());
    }
    fs::read_dir(path)?.map(|entry| bytes_in(&entry?.path())).sum()
}

fn file_path(root: &Path, n: u64) -> PathBuf {
    root.join(format!("module_{}/file_{n}.py", n / 100))
}

/// A folder of files with random content, so that nothing can be compressed or shared.
fn source(files: u64, bytes: u64) -> anyhow::Result<tempfile::TempDir> {
    let (dir, mut random) = (folder()?, rand::rngs::SmallRng::seed_from_u64(1));
    // Keeps the repository's own ignore files from applying to a folder below its target folder.
    fs::create_dir(dir.path().join(".git"))?;
    let mut block = vec![0; bytes.min(1_000_000) as usize];
    for n in 0..files {
        let path = file_path(dir.path(), n);
        fs::create_dir_all(path.parent().context("a file has a folder")?)?;
        let (mut file, mut left) = (fs::File::create(path)?, bytes as usize);
        while left > 0 {
            random.fill_bytes(&mut block);
            left -= file.write(&block[..left.min(block.len())])?;
        }
    }
    Ok(dir)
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
    let (listener, counted) = (TcpListener::bind("127.0.0.1:0").await?, Arc::new(AtomicU64::new(0)));
    let proxy = async {
        loop {
            let near = listener.accept().await?.0.into_split();
            let far = TcpStream::connect(&receiver.address).await?.into_split();
            tokio::spawn(count(near.0, far.1, counted.clone()));
            tokio::spawn(count(far.0, near.1, counted.clone()));
        }
    };
    tokio::select! {
        sent = run(receiver.sender(source.path(), &listener.local_addr()?.to_string())?) => sent,
        failed = proxy => failed,
    }?;
    receiver.check(source.path())?;
    Ok(counted.load(Relaxed))
}

async fn count(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    counted: Arc<AtomicU64>,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    while let read @ 1.. = from.read(&mut buffer).await? {
        counted.fetch_add(read as u64, Relaxed);
        to.write_all(&buffer[..read]).await?;
    }
    Ok(())
}

fn verdict(met: bool) -> String {
    if met { "met" } else { "missed" }.into()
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
