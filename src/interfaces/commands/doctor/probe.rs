//! The checks as they run inside a job. It prints its verdicts and exits with 0, so that no node is blamed for a failure.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs, thread};

use serde::{Deserialize, Serialize};
use serde_json::json;
use starling_base::Span;
use starling_model::gpu::{self, Vendor};
use tokio::time::Instant;

use super::report::{Check, MARK, RankVerdict, Status, Verdict};
use crate::checkpoint::{CommitArgs, commit};
use crate::{CommandResult, Failure, Reply};

pub const SAVED: &str = "saved";
pub const RESTORED: &str = "restored";
/// This takes full-sized packets, which a wrong MTU drops.
const PAYLOAD_BYTES: usize = 1 << 20;
const HAS_TORCH: &str = "import importlib.util as u, sys; sys.exit(not u.find_spec('torch'))";
const VIRTUAL: &str = "the GPUs are virtual";

/// What one job is to check.
#[derive(Debug, Serialize, Deserialize)]
pub struct Probe {
    pub checks: Vec<Check>,
    pub gpus: u32,
    pub model: Option<String>,
    pub python: Option<String>,
    /// The name of the command's run.
    pub run: String,
    /// How long the command waits for this job.
    pub seconds: u64,
}

pub fn main(order: &str) -> CommandResult {
    let probe: Probe = serde_json::from_str(order)
        .map_err(|error| Failure::usage(format!("--probe: {error}"), "run `starling doctor --run`"))?;
    for &check in &probe.checks {
        let verdict = match check {
            Check::Home => probe.home(),
            Check::Tmpdir => probe.tmpdir(),
            Check::Gpus => probe.gpus(),
            Check::Checkpoint => probe.checkpoint(),
            Check::Cuda => probe.torch(check, probe.python()),
            Check::Connection => {
                probe.meet(true).map(|_| Verdict::passed("ranks exchanged 1 MiB at MASTER_ADDR"))
            }
            Check::Gloo | Check::Nccl => probe.collective(check),
            Check::Move => continue,
        };
        let verdict = verdict.unwrap_or_else(|verdict| verdict);
        let (has_saved, is_cut_off) =
            (verdict.text == SAVED, check == Check::Connection && verdict.status == Status::Failed);
        print(check, verdict);
        if has_saved {
            // The command stops or moves it now.
            thread::sleep(Duration::from_secs(probe.seconds));
        } else if is_cut_off {
            for later in probe.checks.iter().skip_while(|other| **other != check).skip(1) {
                print(*later, Verdict::not_run("the ranks have no connection"));
            }
            break;
        }
    }
    Ok(Reply::new(&(), String::new()))
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

fn rank() -> u32 {
    variable("STARLING_RANK").parse().unwrap_or(0)
}

fn print(check: Check, verdict: Verdict) {
    let kernel =
        |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default().trim().to_owned();
    let said = RankVerdict {
        check,
        rank: rank(),
        host: kernel("hostname"),
        machine: kernel("random/boot_id"),
        verdict,
    };
    // A verdict that is missing never counts as passed.
    let _ = writeln!(io::stdout(), "{MARK}{}", json!(said));
}

fn cannot(what: String) -> impl Fn(io::Error) -> Verdict {
    move |error| Verdict::failed(format!("a job cannot {what}: {error}"))
}

/// Repeats a step until it succeeds or the deadline passes.
fn insist<T>(deadline: Instant, mut step: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match step() {
            Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_millis(100)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            result => return result,
        }
    }
}

impl Probe {
    /// How long one step may wait, so that its own verdict comes before the command gives up.
    fn patience(&self) -> Duration {
        Duration::from_secs((self.seconds / 3).clamp(1, 86_400))
    }

    fn payload(&self) -> Vec<u8> {
        self.run.bytes().cycle().take(PAYLOAD_BYTES).collect()
    }

    /// As long as the name of vLLM's socket, and unique even where clusters share their folders.
    fn file_name(&self) -> String {
        format!("{:-<36.36}", format!(".doctor-{}-{}", rank(), variable("STARLING_JOB_ID")))
    }

    fn write_below(&self, parent: &Path) -> Result<(), Verdict> {
        let (folder, failed) =
            (parent.join(self.file_name()), cannot(format!("create files in {}", parent.display())));
        fs::create_dir(&folder).map_err(&failed)?;
        fs::write(folder.join("file"), self.payload()).and(fs::remove_dir_all(&folder)).map_err(failed)
    }

    fn home(&self) -> Result<Verdict, Verdict> {
        let home = env::home_dir()
            .ok_or_else(|| Verdict::failed("a job has no home folder").advise("Set HOME for the jobs."))?;
        self.write_below(&home)
            .map(|()| Verdict::passed(format!("a job can create files in {}", home.display())))
    }

    fn tmpdir(&self) -> Result<Verdict, Verdict> {
        let folder = env::temp_dir();
        self.write_below(&folder)?;
        let (path, failed) =
            (folder.join(self.file_name()), cannot(format!("open a socket in {}", folder.display())));
        let _listener = UnixListener::bind(&path).map_err(&failed)?;
        UnixStream::connect(&path).and(fs::remove_file(&path)).map_err(failed)?;
        Ok(Verdict::passed(format!("a job can create files and sockets in {}", folder.display())))
    }

    fn vendor(&self) -> Result<Vendor, Verdict> {
        if env::var_os("STARLING_GPUS_VIRTUAL").is_some() {
            return Err(Verdict::needless(VIRTUAL));
        }
        let is_amd = Path::new("/dev/kfd").exists() && !Path::new("/dev/nvidiactl").exists();
        Ok(self.model.as_deref().and_then(gpu::maker).unwrap_or(if is_amd {
            Vendor::Amd
        } else {
            Vendor::Nvidia
        }))
    }

    fn gpus(&self) -> Result<Verdict, Verdict> {
        let open = |file: &str| {
            fs::File::options().read(true).write(true).open(file).map_err(cannot(format!("open {file}")))?;
            Ok(Verdict::passed(format!("a job can open {file}")))
        };
        match self.vendor()? {
            Vendor::Amd => return open("/dev/kfd"),
            Vendor::Huawei => return open("/dev/davinci_manager"),
            Vendor::Intel => return Err(Verdict::needless("there is no check for Intel's devices")),
            Vendor::Nvidia => {}
        }
        let Ok(output) = Command::new("nvidia-smi").arg("-L").output() else {
            open("/dev/nvidiactl")?;
            return Err(Verdict::not_run("a job finds no nvidia-smi").advise("Put it into the jobs' PATH."));
        };
        let list = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        // It also fails for a lost GPU that is not the job's, so only its list counts.
        match visible_gpus(&list, env::var("CUDA_VISIBLE_DEVICES").ok().as_deref()) {
            seen if seen >= self.gpus as usize => Ok(Verdict::passed("nvidia-smi lists them inside a job")),
            seen => Err(Verdict::failed(format!("a job sees {seen} of its {} GPUs: {list:.300}", self.gpus))),
        }
    }

    fn checkpoint(&self) -> Result<Verdict, Verdict> {
        let file = PathBuf::from(variable("CHECKPOINT_PATH")).join("state");
        match fs::read(&file) {
            Ok(found) if found == self.payload() => return Ok(Verdict::passed(RESTORED)),
            Ok(_) => return Err(Verdict::failed("the checkpoint came back with other bytes")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::write(&file, self.payload()),
            Err(error) => Err(error),
        }
        .map_err(cannot(format!("use {}", file.display())))?;
        commit(&CommitArgs { folder: None, wait: true, timeout: Some(Span::from(self.patience())) })
            .map(|_| Verdict::passed(SAVED))
            .map_err(|failure| Verdict::failed(format!("a job's checkpoint was not stored: {failure}")))
    }

    /// Each rank exchanges the payload with the first. Returns whether all of them are ready.
    fn meet(&self, is_ready: bool) -> Result<bool, Verdict> {
        let (host, port) = (variable("MASTER_ADDR"), variable("MASTER_PORT").parse().unwrap_or(0));
        let deadline = Instant::now() + self.patience();
        let resolve = || (host.as_str(), port).to_socket_addrs().map(Vec::from_iter);
        let send = |mut stream: &TcpStream, is_ready: bool| {
            stream.set_write_timeout(Some(self.patience()))?;
            stream.write_all(&[self.payload(), vec![is_ready.into()]].concat())
        };
        let receive = |mut stream: &TcpStream| {
            let mut bytes = vec![0; PAYLOAD_BYTES + 1];
            stream.set_read_timeout(Some(self.patience()))?;
            stream.read_exact(&mut bytes)?;
            let is_ready = bytes.pop() == Some(1);
            if bytes == self.payload() {
                Ok(is_ready)
            } else {
                Err(io::Error::other("another program answered"))
            }
        };
        if rank() > 0 {
            let visit = || {
                let mut stream = Err(io::ErrorKind::NotFound.into());
                for address in resolve()? {
                    stream = stream.or_else(|_| TcpStream::connect_timeout(&address, Duration::from_secs(5)));
                }
                stream.and_then(|stream| send(&stream, is_ready).and_then(|()| receive(&stream)))
            };
            return insist(deadline, visit).map_err(cannot(format!("reach its first rank at {host}:{port}")));
        }
        let serve = || {
            // A host's own name often stands for a loopback address there, and for another one elsewhere.
            let any = [SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)), (Ipv4Addr::UNSPECIFIED, port).into()];
            let own = host.parse().map(|ip| SocketAddr::new(ip, port));
            let listener = TcpListener::bind(&own.into_iter().chain(any).collect::<Vec<_>>()[..])?;
            listener.set_nonblocking(true)?;
            let accept = |_| {
                insist(deadline, || listener.accept().and_then(|(stream, _)| Ok((receive(&stream)?, stream))))
            };
            let others: Vec<_> = (1..variable("STARLING_NODES").parse().unwrap_or(2))
                .map(accept)
                .collect::<io::Result<_>>()?;
            // PyTorch takes the port next.
            drop(listener);
            let are_ready = is_ready && others.iter().all(|(is_ready, _)| *is_ready);
            others.iter().try_for_each(|(_, stream)| send(stream, are_ready)).map(|()| are_ready)
        };
        serve().map_err(cannot(format!("receive its other ranks at {host}:{port}")))
    }

    fn python(&self) -> Result<&str, Verdict> {
        let has_torch = |program: &&str| {
            Command::new(program).args(["-c", HAS_TORCH]).output().is_ok_and(|output| output.status.success())
        };
        let found = match self.python.as_deref() {
            Some(named) => Some(named)
                .filter(has_torch)
                .ok_or_else(|| Verdict::not_run(format!("a job cannot run {named}, or it has no PyTorch"))),
            None => ["python3", "python"]
                .into_iter()
                .find(has_torch)
                .ok_or_else(|| Verdict::needless("the job's Python has no PyTorch")),
        };
        found.map_err(|verdict| {
            verdict.advise("Pass an --image with PyTorch, or a --python that jobs can see.")
        })
    }

    fn collective(&self, check: Check) -> Result<Verdict, Verdict> {
        let python = self.python();
        match self.meet(python.is_ok())? {
            false if python.is_ok() => {
                Err(Verdict::not_run("another node has no PyTorch").advise("Install it on all nodes."))
            }
            _ => self.torch(check, python),
        }
    }

    fn torch(&self, check: Check, python: Result<&str, Verdict>) -> Result<Verdict, Verdict> {
        if check != Check::Gloo && !matches!(self.vendor()?, Vendor::Nvidia | Vendor::Amd) {
            return Err(Verdict::needless("these devices have no CUDA"));
        }
        let is_mig = self.model.as_ref().is_some_and(|model| model.contains("MIG"));
        if check == Check::Nccl && is_mig {
            return Err(Verdict::needless("NCCL is not tried on MIG instances"));
        }
        // A process can use only one MIG instance.
        let gpus = if is_mig { 1 } else { self.gpus };
        let arguments = [check.name(), gpus.to_string(), self.patience().as_secs().to_string()];
        let mut command = Command::new(python?);
        command.args(["-c", include_str!("torch_check.py")]).args(arguments).stdin(Stdio::null());
        let output = command.output().map_err(cannot("start Python".into()))?;
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        match out.lines().find_map(|line| line.strip_prefix("result: ")) {
            Some(text) if output.status.success() => Ok(Verdict::passed(text)),
            // The network is not to blame for what fails before it is used.
            Some(text) if !out.lines().any(|line| line == "connecting") => {
                Err(Verdict::failed(text).advise(Check::Cuda.remedy()))
            }
            Some(text) if output.status.code() == Some(1) => Err(Verdict::failed(text)),
            _ => Err(Verdict::failed(format!(
                "Python ended with {}: {}",
                output.status,
                err.trim().lines().last().unwrap_or_default()
            ))),
        }
    }
}

/// How many of the devices that `nvidia-smi -L` lists are among the `selected`.
fn visible_gpus(list: &str, selected: Option<&str>) -> usize {
    let devices = || list.lines().filter(|line| line.contains("(UUID: "));
    let Some(selected) = selected else { return devices().count() };
    let is_listed = |entry: &&str| {
        devices().any(|line| {
            line.starts_with(&format!("GPU {entry}:")) || line.contains(&format!("(UUID: {entry}"))
        })
    };
    selected.split(',').filter(|entry| !entry.is_empty()).filter(is_listed).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_gpus_count() {
        let list = "GPU 0: NVIDIA L4 (UUID: GPU-aa)\nGPU 1: NVIDIA L4 (UUID: GPU-bb)\nUnable to determine the device handle\n";
        assert_eq!(
            [None, Some("1,2"), Some("GPU-aa,GPU-bb"), Some("")].map(|own| visible_gpus(list, own)),
            [2, 1, 2, 0]
        );
    }
}
