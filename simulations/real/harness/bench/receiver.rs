//! Receivers of a folder, which are a peer or rsync behind an sshd, and what a copy to them costs.
#![allow(dead_code, reason = "each bench uses its part")]

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::{Rng, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use super::fixed_port;
use super::fleet::{Proc, folder};
use crate::starling_exe;

const UP_WITHIN: Duration = Duration::from_secs(60);
/// Lets the receiver's processes end, so that their CPU time is counted.
const SETTLE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
pub enum Tool {
    Starling,
    Rsync,
}

/// A peer or an sshd with an empty disk.
pub struct Receiver {
    tool: Tool,
    pub address: String,
    process: Proc,
    // After the process, which writes into it.
    dir: tempfile::TempDir,
}

impl Receiver {
    pub async fn start(tool: Tool) -> anyhow::Result<Self> {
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
                let mut up = Command::new(starling_exe());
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
    pub fn sender(&self, source: &Path, address: &str) -> anyhow::Result<Command> {
        let at = |name: &str| self.dir.path().join(name).display().to_string();
        Ok(match self.tool {
            Tool::Starling => {
                let mut run = Command::new(starling_exe());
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

    pub async fn cpu(&self) -> anyhow::Result<f64> {
        cpu(&[self.process.id()]).await
    }

    pub fn peak_megabytes(&self) -> anyhow::Result<f64> {
        peak_megabytes(self.process.id())
    }

    /// Uploads a folder, and returns the bytes on the connection, both ways and with the handshake.
    pub async fn counted_upload(&self, source: &Path) -> anyhow::Result<u64> {
        let (listener, counted) = (TcpListener::bind("127.0.0.1:0").await?, Arc::new(AtomicU64::new(0)));
        let proxy = async {
            loop {
                let near = listener.accept().await?.0.into_split();
                let far = TcpStream::connect(&self.address).await?.into_split();
                tokio::spawn(count(near.0, far.1, counted.clone()));
                tokio::spawn(count(far.0, near.1, counted.clone()));
            }
        };
        tokio::select! {
            sent = run(self.sender(source, &listener.local_addr()?.to_string())?) => sent,
            failed = proxy => failed,
        }?;
        self.check(source)?;
        Ok(counted.load(Relaxed))
    }

    /// Fails unless the receiver's disk has as many bytes as the source, so that nothing skipped looks fast.
    pub fn check(&self, source: &Path) -> anyhow::Result<()> {
        let copy = if matches!(self.tool, Tool::Rsync) { "copy" } else { "state/trees/complete" };
        let (sent, stored) = (bytes_in(source)?, bytes_in(&self.dir.path().join(copy))?);
        ensure!(stored >= sent, "only {stored} of {sent} bytes arrived");
        Ok(())
    }
}

/// CPU seconds so far of these processes and of every process that this one has waited for.
pub async fn cpu(processes: &[u32]) -> anyhow::Result<f64> {
    tokio::time::sleep(SETTLE).await;
    // Some versions of sshd leave a session's processes to the subreaper, which is this process.
    while let Ok(Some(_)) = rustix::process::wait(rustix::process::WaitOptions::NOHANG) {}
    let ticks = |process: &str, skip: usize, count: usize| -> anyhow::Result<u64> {
        let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
        let fields = stat.rsplit_once(") ").context("a stat line has a name")?.1.split(' ');
        fields.skip(skip).take(count).map(|field| Ok(field.parse::<u64>()?)).sum()
    };
    // After the name, fields 11 to 14 are utime, stime, cutime and cstime.
    let theirs: anyhow::Result<u64> = processes.iter().map(|id| ticks(&id.to_string(), 11, 4)).sum();
    Ok((theirs? + ticks("self", 13, 2)?) as f64 / rustix::param::clock_ticks_per_second() as f64)
}

pub fn peak_megabytes(process: u32) -> anyhow::Result<f64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    Ok(peak.trim_end_matches("kB").trim().parse::<f64>()? * 1024.0 / 1e6)
}

pub async fn run(command: Command) -> anyhow::Result<()> {
    let program = command.get_program().to_owned();
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot run {program:?}"))?;
    ensure!(output.status.success(), "{program:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

pub fn bytes_in(path: &Path) -> anyhow::Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.len());
    }
    fs::read_dir(path)?.map(|entry| bytes_in(&entry?.path())).sum()
}

pub fn file_path(root: &Path, n: u64) -> PathBuf {
    root.join(format!("module_{}/file_{n}.py", n / 100))
}

/// A folder of files with random content, so that nothing can be compressed or shared.
pub fn source(files: u64, bytes: u64) -> anyhow::Result<tempfile::TempDir> {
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

pub fn verdict(met: bool) -> String {
    if met { "met" } else { "missed" }.into()
}
