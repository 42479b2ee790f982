//! `sbatch`: submits a script, prints its id, and waits for it if asked to.

use std::io::Write;
use std::path::Path;

use serde_json::{Value, json};
use starling_base::JobId;
use starling_model::sbatch::{self, CommandLine, Directive, SHIMS_MARKER, Script};
use starling_model::spec::{Run, WarnSignal};
use starling_os::say;

use super::fields::option;
use super::{items, sinfo, srun, variable};
use crate::args::WaitArgs;
use crate::{Asking, CommandResult, Failure, Reply, exit, job_file, submit};

/// What a job from the shims inherits besides `PATH`, so that it finds the caller's programs and libraries. The rest of
/// the environment may hold credentials, and everybody who sees a job can read its variables.
const INHERITED: [&str; 4] = ["PYTHONPATH", "LD_LIBRARY_PATH", "VIRTUAL_ENV", "CONDA_PREFIX"];
/// Lists further variables to pass on, because a program's own `--export=ALL` cannot be changed.
const EXPORT_VARIABLE: &str = "STARLING_SLURM_EXPORT";

/// `shims` is the folder of the shim that started this command, if one did.
pub async fn sbatch(asking: &Asking, words: &[String], shims: Option<&Path>) -> CommandResult {
    let hint = "put the option in an #SBATCH line of the script, or see starling slurm sbatch --help";
    let mut line = CommandLine::read(words).map_err(|e| Failure::usage(format!("sbatch: {e}"), hint))?;
    let [parsable, wait, dry_run] = ["parsable", "wait", "test-only"].map(|flag| line.take(flag).is_some());
    if shims.is_some() {
        // Programs look for a job's results in the folder that they submitted it from, so it must run in place.
        line.options.push(Directive { line: 0, name: "no-upload".into(), value: String::new() });
    }
    let mut draft = job_file::from_sbatch(line)?;
    if let (Some(shims), Ok(mut job)) = (shims, serde_json::from_slice::<Value>(&draft.document))
        && job["env"].get(SHIMS_MARKER).is_some()
    {
        adapt(asking, &mut job, shims).await?;
        draft.document = job.to_string().into_bytes();
    }
    // The size of a whole node depends on the clusters that the partition has named.
    let draft = job_file::spread(asking, draft, dry_run).await?;
    let reply = submit::draft(asking, draft, dry_run).await?;
    let id = reply.document["id"].as_str().and_then(|id| id.parse::<JobId>().ok());
    let Some(id) = id.filter(|_| !dry_run) else { return Ok(reply) };
    let label = if parsable { "" } else { "Submitted batch job " };
    let text = if shims.is_some() { format!("{label}{}\n", id.number()) } else { format!("{label}{id}\n") };
    if !wait {
        return Ok(Reply { text, ..reply });
    }
    if !asking.json {
        let mut out = std::io::stdout();
        // The job exists whether or not anybody reads this.
        let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    }
    let id = id.to_string();
    let ended = crate::wait::wait(asking, WaitArgs { ids: vec![id.clone()], timeout: None }).await;
    let mut ended = ended.map_err(|failure| failure.after(&id))?;
    if let Some(upload) = reply.document.get("upload") {
        ended.document["upload"] = upload.clone();
    }
    if parsable || shims.is_some() {
        say!("{}", std::mem::take(&mut ended.text).trim_end());
    }
    if shims.is_some() && ended.code == exit::JOB_FAILED {
        ended.code = exit_code(&ended.document["jobs"][0]).unwrap_or(ended.code);
    }
    Ok(ended)
}

/// The code with which a failed job's script exited. Slurm's `sbatch --wait` exits with it too.
fn exit_code(job: &Value) -> Option<u8> {
    let outcome = &job["attempts"].as_array()?.last()?["outcome"];
    let code = outcome["value"].as_u64().filter(|code| outcome["kind"] == "exited" && *code != 0)?;
    u8::try_from(code).ok()
}

/// Gives a converted script what it needs in order to use the shims, and what programs expect it to inherit.
async fn adapt(asking: &Asking, job: &mut Value, shims: &Path) -> Result<(), Failure> {
    let run = Run::Argv(serde_json::from_value(job["run"].clone()).unwrap_or_default());
    let Some(script) = Script::of(&run) else { return Ok(()) };
    let Some(env) = job["env"].as_object_mut() else { return Ok(()) };
    let mut names = items(&variable(EXPORT_VARIABLE));
    if !option(script.text, "export").is_some_and(|list| ["NONE", "NIL"].contains(&list.as_str())) {
        names.extend(INHERITED.map(str::to_owned));
    }
    let mut variables: Vec<_> = names.into_iter().filter_map(|name| Some((variable(&name)?, name))).collect();
    variables.extend(option(script.text, "open-mode").zip(Some(srun::OPEN_MODE_VARIABLE.into())));
    let to_tasks = sbatch::wanted_signal(script.text).filter(|wish| !wish.shell).map(|wish| wish.signal);
    let to_tasks = WarnSignal::ALL.iter().find(|(_, signal)| Some(*signal) == to_tasks);
    variables.extend(to_tasks.map(|(name, _)| ((*name).to_owned(), srun::WARNING_VARIABLE.into())));
    for (value, name) in variables {
        env.entry(name).or_insert(json!(value));
    }
    let path = env.get("PATH").and_then(Value::as_str).map(str::to_owned).or_else(|| variable("PATH"));
    let path = path.unwrap_or_else(|| "/usr/bin:/bin".into());
    let shims = shims.display().to_string();
    let folders: Vec<&str> =
        [&*shims].into_iter().chain(path.split(':').filter(|dir| *dir != shims)).collect();
    env.insert("PATH".into(), json!(folders.join(":")));

    // `sinfo` shows the clusters as partitions, so `--partition` may name them.
    let partitions = items(&option(script.text, "partition"));
    if !partitions.is_empty() && sinfo::are_clusters(asking, &partitions).await? {
        job["run"] = json!(without_partition(&script, job["name"].as_str().unwrap_or_default())?);
        job["placement"]["clusters"] = json!(partitions);
    }
    Ok(())
}

/// The command for a script without its `--partition`, which a Slurm cluster would look for among its own.
fn without_partition(script: &Script<'_>, name: &str) -> Result<Vec<String>, Failure> {
    let mut options = sbatch::directives(script.text).0;
    let is_directive = |number: usize| options.iter().any(|option| option.line == number);
    let rest: Vec<&str> = script
        .text
        .lines()
        .zip(1..)
        .filter(|(_, number)| !is_directive(*number))
        .map(|(line, _)| line)
        .collect();
    options.retain(|option| option.name != "partition");
    let unusable = |why: String| Failure::usage(format!("sbatch: {why}"), "check the #SBATCH lines");
    let (text, _) =
        CommandLine { options, rest: Vec::new() }.into_script(&rest.join("\n")).map_err(unusable)?;
    let command = Script::read(&text).map_err(unusable)?.command(name);
    Ok([&command[..], script.arguments].concat())
}
