//! Reads the file that a user submits, and converts it if it is an sbatch script, a Kubernetes manifest or a SkyPilot task.
//!
//! [`load`] serves `starling submit` and `starling service apply`, and [`SbatchInput`] serves `starling slurm sbatch`.
//! Both give a [`Draft`]: a job document in Starling's own format, and the folder to upload with it. Nothing is
//! uploaded or submitted here. A file with a line that cannot be converted is refused whole.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use starling_base::{CompactCollect, decode};
use starling_import::sbatch::{Converted, convert_at_home, convert_with_options, convert_with_overrides};
use starling_import::{Format, Overrides, summarise};
use starling_model::input::{self, Mistake, pasted, show};
use starling_model::spec::limits::DOCUMENT_BYTES_MAX;
use starling_model::spec::sbatch::{CommandLine, batch_script};
use starling_model::spec_input::{
    Document, folder_to_upload, job_before_upload, with_env, with_keys, without_credentials,
};
use starling_os::say;

use super::draft::{Draft, UploadReason, invalid};
use super::slurm_site::SlurmSite;
use super::{alternatives, mounts, named_files, sbatch, script_files, shell_script, upload};
use crate::args::SubmitArgs;
use crate::{CommandContext, Failure, plain};

/// Reads a job file of any format into a draft, and applies the flags of `starling submit` to it.
pub async fn load(ctx: &CommandContext, file: &Path, args: &SubmitArgs) -> Result<Draft, Failure> {
    let env: BTreeMap<String, String> = args.env.iter().cloned().compact_collect();
    let (text, warnings) = read(file)?;
    let (format, converted) =
        convert(file, &text, args.format, args.no_upload, &env, &args.overrides.clone().into());
    // A service's file is loaded here too, but is not among `files`.
    if !args.files.is_empty() {
        let article = if format == Format::Sbatch { "an" } else { "a" };
        let is_guess = format == Format::Job && args.format.is_none();
        let hint = if is_guess { starling_import::format_hint(&text) } else { None };
        say_notes(file, &[format!("read as {article} {format}")]);
        say_notes(file, hint.as_slice());
    }
    let mut draft = complete_from_mesh(ctx, converted?, args.dry_run).await?;
    draft.no_upload = args.no_upload;
    draft.document = super::sweep_flag::apply(draft.document, &args.trials.sweep)?;
    // The scripts of other formats are wrapped in generated ones.
    if matches!(format, Format::Job | Format::Sbatch) {
        for warning in shell_script::warnings(&draft.document) {
            say!("starling: {}: {warning}", file.display());
        }
    }
    draft.notes.extend(warnings);
    if let Some(tenant) = &args.tenant {
        let keys = serde_json::json!({ "tenant": tenant });
        draft.document = with_keys(&draft.document, &keys).map_err(invalid)?.into_bytes();
    }
    if args.no_upload && mounts::has_uploads(&draft.document) {
        let text = format!("{}: it needs files from this machine", file.display());
        return Err(Failure::usage(text, "leave out --no-upload"));
    }
    // A dry run prints the job even if no peer answers.
    if let Err(failure) = alternatives::choose(ctx, &mut draft).await
        && !args.dry_run
    {
        return Err(failure);
    }
    if format == Format::SkyPilot {
        alternatives::give_cores(ctx, &mut draft).await?;
    }
    if let Some(folder) = &args.upload {
        add_optional_folder(&mut draft, folder, file, format)?;
    }
    if format == Format::Sbatch {
        let site = SlurmSite::find(ctx, args.dry_run).await?;
        let may_stay = args.upload.is_none() && !Overrides::from(args.overrides.clone()).anywhere;
        script_files::keep_together(ctx, &mut draft, site.as_ref(), may_stay).await;
    }
    if !env.is_empty() {
        draft.document = with_env(&draft.document, &env).map_err(invalid)?.into_bytes();
    }
    Ok(draft)
}

/// Applies `--upload FOLDER` to the job in `file`.
fn add_optional_folder(draft: &mut Draft, folder: &Path, file: &Path, format: Format) -> Result<(), Failure> {
    if matches!(draft.folder, Some((_, UploadReason::Named | UploadReason::Task))) {
        let text = format!("{}: its workdir already names a folder to upload", file.display());
        return Err(Failure::usage(text, "leave out --upload"));
    }
    // Only an sbatch script runs in a folder that it has also uploaded.
    let runs_in_copy = format != Format::Sbatch
        && job_before_upload(&draft.document)
            .is_ok_and(|job| job.spec.workdir.is_some() && batch_script(&job.spec.run).is_none());
    if runs_in_copy {
        draft.document = with_workdir(&draft.document, None)?;
    }
    draft.folder = Some((folder.to_owned(), UploadReason::Implicit));
    Ok(())
}

/// What an sbatch command line names: a script with the line's options and arguments, or a job file.
pub struct SbatchInput {
    /// The script's path, as messages name it.
    pub file: PathBuf,
    /// The script's text.
    pub text: String,
    /// The rest of the command line.
    pub line: CommandLine,
    warnings: Vec<String>,
}

impl SbatchInput {
    /// Reads the file or standard input, unless the line has `--wrap`.
    pub fn read(mut line: CommandLine) -> Result<Self, Failure> {
        if let Some(command) = line.take("wrap") {
            if !line.rest.is_empty() {
                let text = "sbatch: --wrap cannot be combined with a script file";
                return Err(Failure::usage(text, "leave one of them out"));
            }
            let has_name = line.options.iter().any(|d| d.name == "job-name");
            let name = if has_name { "" } else { "#SBATCH --job-name=wrap\n" };
            let text = format!("#!/bin/sh\n{name}# Made by sbatch --wrap.\n\n{command}\n");
            return Ok(Self { file: "--wrap".into(), text, line, warnings: Vec::new() });
        }
        let file = PathBuf::from(if line.rest.is_empty() { "-".into() } else { line.rest.remove(0) });
        let (text, warnings) = read(&file)?;
        Ok(Self { file, text, line, warnings })
    }

    /// Converts the input into a job that may run at any cluster. [`complete_from_mesh`] must follow.
    pub fn for_any_cluster(&self, no_upload: bool) -> Result<Draft, Failure> {
        let Self { file, text, line, warnings } = self;
        let mut draft = if line.options.is_empty() && line.rest.is_empty() {
            convert(file, text, None, no_upload, &BTreeMap::new(), &Overrides::default()).1?
        } else {
            with_command_line(file, text, line, no_upload)?
        };
        draft.notes.extend(warnings.iter().cloned());
        Ok(draft)
    }

    /// Converts the input into a job for the Slurm site at which this command runs. The caller prints its notes.
    pub fn for_own_site(&self) -> Result<Converted, Failure> {
        let Self { file, text, line, .. } = self;
        sbatch::convert_file(&current_folder()?, file, true, |caller| convert_at_home(text, line, caller))
            .map_err(|bad_lines| unconvertible(file, bad_lines))
    }
}

/// Fills in what depends on the mesh, such as the size of a whole node, and the context's default tenant. A dry run
/// goes on if the mesh cannot be asked.
pub async fn complete_from_mesh(
    ctx: &CommandContext,
    mut draft: Draft,
    dry_run: bool,
) -> Result<Draft, Failure> {
    if dry_run && matches!(draft.folder, Some((_, UploadReason::Empty))) {
        draft.folder = None;
    }
    match sbatch::complete(ctx, draft.clone()).await {
        Err(failure) if dry_run => {
            let note = format!("the job is shown without the settings that depend on the mesh: {failure}");
            say!("starling: {}", plain(&note));
            draft.notes.push(note);
        }
        settled => draft = settled?,
    }
    let names_no_tenant =
        || Document::read(&draft.document).is_ok_and(|document| document.get("tenant").is_none());
    if let Some(tenant) = ctx.tenant.as_ref()
        && names_no_tenant()
    {
        let keys = json!({ "tenant": tenant });
        draft.document = with_keys(&draft.document, &keys).map_err(invalid)?.into_bytes();
    }
    Ok(draft)
}

/// Converts a script together with the options and arguments of sbatch's command line.
fn with_command_line(file: &Path, text: &str, line: &CommandLine, no_upload: bool) -> Result<Draft, Failure> {
    if !sbatch::is_script(text.as_bytes()) {
        let shown = file.display();
        return Err(Failure::usage(
            format!("{shown}: sbatch options and arguments apply only to scripts that begin with #!"),
            "put these settings in the job file; see docs/reference/spec.md",
        ));
    }
    let converted = sbatch::convert_file(&current_folder()?, file, false, |caller| {
        convert_with_options(text, line, caller)
    });
    let converted = converted.map_err(|bad_lines| unconvertible(file, bad_lines))?;
    Ok(script_draft(file, &converted.document, converted.notes, no_upload))
}

/// Converts a file's text into a draft. Also returns the format in which it was read, even if the conversion fails.
fn convert(
    file: &Path,
    text: &str,
    format: Option<Format>,
    no_upload: bool,
    env: &BTreeMap<String, String>,
    overrides: &Overrides,
) -> (Format, Result<Draft, Failure>) {
    let folder = match current_folder() {
        Ok(folder) => folder,
        Err(failure) => return (Format::Job, Err(failure)),
    };
    if format.map_or_else(|| sbatch::is_script(text.as_bytes()), |format| format == Format::Sbatch) {
        let converted = sbatch::convert_file(&folder, file, false, |caller| {
            convert_with_overrides(text, overrides, caller)
        })
        .map_err(|bad_lines| unconvertible(file, bad_lines));
        return (
            Format::Sbatch,
            converted.map(|converted| script_draft(file, &converted.document, converted.notes, no_upload)),
        );
    }
    let lines = |list: &[Mistake]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
    match starling_import::import_as(text, &folder.display().to_string(), env, format, overrides) {
        Some(Ok(mut converted)) => {
            let workdir = if no_upload { None } else { converted.take_workdir() };
            // A dry run fills in the path of the folder, which need not be the current one.
            if let Some(keys) = converted.document.as_object_mut()
                && workdir.is_some()
            {
                keys.remove("workdir");
            }
            let folder = workdir.map(|folder| (folder.into(), UploadReason::Task));
            let notes = lines(&converted.notes);
            say_notes(file, &notes);
            let draft = Draft::new(converted.document.to_string().into_bytes());
            (
                converted.kind.into(),
                Ok(Draft { folder, notes, alternatives: converted.alternatives, ..draft }),
            )
        }
        Some(Err(_)) if is_training_job(text) => {
            let text = format!("{}: a TrainingJob has no apiVersion, metadata or spec", file.display());
            let hint = "write the keys of a job file beside kind; see docs/reference/spec.md";
            (Format::Job, Err(Failure::usage(text, hint)))
        }
        Some(Err(why)) => {
            say_notes(file, &lines(&why.notes));
            (why.kind.into(), Err(unconvertible(file, lines(&why.lines))))
        }
        None => {
            let unusable =
                |why| Failure::usage(format!("{}: the flags cannot override it: {why}", file.display()), "");
            (
                Format::Job,
                overrides.job_file(text).map_err(unusable).and_then(|text| native_draft(&text, no_upload)),
            )
        }
    }
}

/// Whether the text has Starling's own kind, `TrainingJob`. With an `apiVersion`, that looks like a Kubernetes
/// manifest.
fn is_training_job(text: &str) -> bool {
    let kind = Document::read(text.as_bytes()).ok().and_then(|document| document.get("kind"));
    kind.is_some_and(|kind| matches!(kind.node.value, input::Value::Text(kind) if kind == "TrainingJob"))
}

/// The draft of a job file in Starling's own format.
fn native_draft(text: &str, no_upload: bool) -> Result<Draft, Failure> {
    let document = text.as_bytes();
    Ok(match folder_to_upload(document).map(PathBuf::from) {
        Some(folder) if no_upload => Draft::new(with_workdir(document, Some(upload::in_place(&folder)?))?),
        folder => Draft {
            folder: folder.map(|folder| (folder, UploadReason::Named)),
            ..Draft::new(document.to_vec())
        },
    })
}

fn with_workdir(document: &[u8], workdir: Option<String>) -> Result<Vec<u8>, Failure> {
    Ok(with_keys(document, &json!({ "workdir": workdir })).map_err(invalid)?.into_bytes())
}

/// The draft of a converted sbatch script. Prints its notes. The job keeps its absolute `workdir`, and so runs in place
/// at clusters that share the folder, as it would under Slurm.
fn script_draft(file: &Path, job: &Value, notes: Vec<String>, no_upload: bool) -> Draft {
    say_notes(file, &notes);
    let folder = if no_upload { None } else { script_folder(job) };
    Draft { folder, notes, ..Draft::new(job.to_string().into_bytes()) }
}

/// The folder to upload with a converted sbatch script, and why.
fn script_folder(job: &Value) -> Option<(PathBuf, UploadReason)> {
    let folder = PathBuf::from(job["workdir"].as_str()?);
    let mut command: Vec<String> = serde_json::from_value(job["run"].clone()).ok()?;
    // After the interpreter, `-c` and the script comes the job's name, which is not a file.
    if command.len() > 3 {
        command.remove(3);
    }
    if named_files::names_a_file(&command, &folder, job["image"].is_null())
        || named_files::implies_a_file(&command, &folder)
    {
        return Some((folder, UploadReason::Implicit));
    }
    // Only the submit folder is recreated empty. A folder that --chdir names must exist at the cluster.
    (job["workdir"] == job["env"]["SLURM_SUBMIT_DIR"]).then_some((folder, UploadReason::Empty))
}

/// Prints the notes of a conversion on standard error.
pub fn say_notes(file: &Path, notes: &[String]) {
    for note in &summarise(notes) {
        say!("starling: {}: {}", file.display(), plain(&without_credentials(note)));
    }
}

/// The failure for a file with lines that cannot be converted.
fn unconvertible(file: &Path, bad_lines: Vec<String>) -> Failure {
    let text = format!(
        "{}: {} cannot be converted; nothing was submitted",
        file.display(),
        crate::output::count(bad_lines.len(), "line")
    );
    let hint =
        "remove those lines or write a job file; see docs/reference/spec.md and docs/how-to/import-jobs.md";
    Failure::Lines(text, hint.into(), bad_lines)
}

fn current_folder() -> Result<PathBuf, Failure> {
    std::env::current_dir().map_err(|e| Failure::Io(e.to_string()))
}

/// Reads a file, or standard input for `-`. Returns the text, and the warnings about its characters that were printed.
fn read(file: &Path) -> Result<(String, Vec<String>), Failure> {
    let text = if file == Path::new("-") {
        decode::read(std::io::stdin().lock(), DOCUMENT_BYTES_MAX)
    } else {
        std::fs::File::open(file).and_then(|file| decode::read(file, DOCUMENT_BYTES_MAX))
    };
    let text = text.map_err(|error| {
        let hint = match error.kind() {
            ErrorKind::InvalidData => "",
            ErrorKind::FileTooLarge => "keep files out of the job file: `workdir: .` uploads them",
            _ => "check the path of the job file, or use - to read standard input",
        };
        Failure::usage(format!("{}: {error}", file.display()), hint)
    })?;
    let text = match pasted::script(&text) {
        Some(script) => script,
        None if text.lines().any(|line| line.starts_with("#SBATCH")) => {
            let first = show(text.trim_start().lines().next().unwrap_or_default());
            return Err(Failure::usage(
                format!("{}: it has #SBATCH lines, but begins with {first} instead of #!", file.display()),
                "as sbatch requires, make a line such as #!/bin/bash the first",
            ));
        }
        None => text,
    };
    let warnings = pasted::warnings(&text);
    say_notes(file, &warnings);
    Ok((text, warnings))
}
