//! `starling slurm shims DIR`: writes small scripts that stand in for Slurm's executables.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use starling_base::text::shell_quoted;
use starling_model::sbatch::{SHIM_HEAD as HEAD, SHIMS_VARIABLE};

use crate::{CommandResult, Failure, Reply};

const COMMANDS: [&str; 7] = ["sbatch", "squeue", "sacct", "scancel", "sinfo", "scontrol", "srun"];
/// Snakemake checks an account with these two, and goes on if both list none.
const ACCOUNT_TOOLS: [&str; 2] = ["sacctmgr", "sshare"];
const NO_ACCOUNTS: &str = r#"echo "${0##*/}: Starling keeps no Slurm accounts; each Slurm cluster checks its own" >&2
case " $* " in *" add "* | *" create "* | *" modify "* | *" update "* | *" delete "* | *" remove "*) exit 2 ;; esac
"#;

pub fn write(dir: &Path) -> CommandResult {
    let fault = |e: io::Error| {
        Failure::usage(format!("{}: {e}", dir.display()), "name a folder that you can write to")
    };
    let dir = std::path::absolute(dir).map_err(fault)?;
    let binary =
        std::env::current_exe().map_err(|e| Failure::Io(format!("cannot find this program's file: {e}")))?;
    let (Some(folder), Some(binary)) = (dir.to_str().filter(|path| !path.contains(':')), binary.to_str())
    else {
        let text = format!("{}: a folder on the PATH must be named in UTF-8, without a colon", dir.display());
        return Err(Failure::usage(text, "choose another folder"));
    };
    let names = [&COMMANDS[..], &ACCOUNT_TOOLS].concat();
    let mut paths = names.iter().map(|name| dir.join(name));
    if let Some(other) = paths.find(|path| path.symlink_metadata().is_ok() && !is_shim(path)) {
        let text = format!("{} exists and is not a shim; nothing was written", other.display());
        return Err(Failure::usage(text, "give the shims a folder of their own"));
    }
    fs::create_dir_all(&dir).map_err(fault)?;
    for name in &names {
        let body =
            if COMMANDS.contains(name) { script(name, folder, binary) } else { NO_ACCOUNTS.to_owned() };
        // A rename, because a shim may be running.
        let new = dir.join(format!(".{name}.new"));
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o755).open(&new).map_err(fault)?;
        // A shim that a power cut has emptied would succeed without doing anything.
        write!(file, "{HEAD}{body}").and_then(|()| file.sync_all()).map_err(fault)?;
        fs::rename(&new, dir.join(name)).map_err(fault)?;
    }
    let text = format!(
        "wrote {}\nTo use them, run: export PATH={}:\"$PATH\"\n",
        names.join(", "),
        shell_quoted(folder)
    );
    Ok(Reply::new(&json!({ "dir": folder, "commands": names }), text))
}

/// Inside a job, `STARLING_BIN` is the cluster's own binary. The one that wrote the shim may not exist there.
fn script(name: &str, folder: &str, binary: &str) -> String {
    let (folder, binary) = (shell_quoted(folder), shell_quoted(binary));
    format!(
        "export {SHIMS_VARIABLE}={folder}\nstarling={binary}\nexec \"${{STARLING_BIN:-$starling}}\" slurm {name} \"$@\"\n"
    )
}

fn is_shim(path: &Path) -> bool {
    let mut head = [0; HEAD.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head == HEAD.as_bytes()
}

/// Slurm's own executable of this name, which a shim hides on the `PATH`.
pub fn native(name: &str) -> Result<Command, Failure> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found =
        std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file() && !is_shim(file));
    let hint = "add the folder of Slurm's commands to the PATH, after that of the shims";
    found
        .map(Command::new)
        .ok_or_else(|| Failure::usage(format!("Slurm's own {name} is not on the PATH"), hint))
}

/// Replaces this process, and so returns only a failure.
pub fn exec(command: &mut Command) -> Failure {
    let error = command.exec();
    cannot_start(command, &error)
}

/// The failure for a program that did not start.
pub fn cannot_start(command: &Command, error: &io::Error) -> Failure {
    let text = format!("cannot start {}: {error}", command.get_program().to_string_lossy());
    Failure::usage(text, "check the program's name, the PATH and the working folder")
}
